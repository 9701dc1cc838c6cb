"""The formats of the write-ahead log (LAYOUT.md, "Write-ahead log")."""
