"""Extends the key index on a schedule, in a low-priority child process of the tierer."""
