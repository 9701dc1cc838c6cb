"""Uploads closed segments. `scheduler` picks the next one, and `segment_uploader` writes and commits it."""
