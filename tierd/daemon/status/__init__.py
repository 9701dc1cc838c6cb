"""The status document, health, metrics and status page of a running daemon."""
