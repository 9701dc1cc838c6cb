"""The log of one partition: validation, append, roll, flush and lookup by timestamp."""
