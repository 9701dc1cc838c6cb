"""Options, output formatting and daemon access that several commands share."""
