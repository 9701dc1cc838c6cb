"""`--latest-per-key`: reads the last record of each key."""
