"""Reads the write-ahead log, and converts it to ordinary segments. Start with `plan.py`.

Every reader sees those segments as part of the bucket (`view.py`), and a daemon that lacks them at startup uploads them
(`tiering/repair/wal_recovery.py`). The planners and the startup comparison therefore see only segments.
"""
