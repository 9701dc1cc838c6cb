"""Startup in own and mirror mode: checks who owns the bucket, and reconciles the catalog and the local logs with it."""
