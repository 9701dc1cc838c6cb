"""Writes and deletes the objects of the write-ahead log. Start with `writer.py`, which explains the whole rule."""
