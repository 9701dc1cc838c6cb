"""Startup: opens the data directories, claims the bucket, and assembles the broker."""
