"""Reads and checks the manifest, data and index files of a segment, and derives transaction state from its batches."""
