"""Reads the write-ahead log, and converts it to ordinary segments. Start with `plan.py`."""
