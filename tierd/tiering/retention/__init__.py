"""Retention: evicts uploaded segments from local disk, advances the log start offset and deletes expired segments from
the bucket."""
