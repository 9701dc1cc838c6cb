"""Reads the key index: objects that say which ranges of a partition's segments may have a key."""
