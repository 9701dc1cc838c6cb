"""Reads a versioned bucket as it was at an earlier time."""
