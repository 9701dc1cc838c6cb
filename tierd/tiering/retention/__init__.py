"""Retention: evicts uploaded segments from disk, advances the log start offset and deletes expired remote segments."""
