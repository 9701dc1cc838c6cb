"""Value types and interfaces that the tierer shares with its callers."""
