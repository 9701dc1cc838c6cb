"""Writes and deletes the objects of the write-ahead log (remote/LAYOUT.md, "Write-ahead log")."""
