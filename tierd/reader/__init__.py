"""Reads a bucket and never writes it: its catalog, listings, segments, write-ahead log and old versions."""
