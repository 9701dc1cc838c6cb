"""Local segments: their files, in-memory indexes, reads and index rebuilds."""
