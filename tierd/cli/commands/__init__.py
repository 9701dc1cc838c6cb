"""One module or package per command, with its options, help text and output formatting."""
