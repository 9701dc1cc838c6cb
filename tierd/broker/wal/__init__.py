"""The cuts that the broker takes for the write-ahead log in the bucket (remote/LAYOUT.md, "Write-ahead log")."""
