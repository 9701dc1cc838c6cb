"""Optional bucket features that only some backends have: configuration checks, Glacier restores and versioning."""
