"""Startup in own mode: checks who owns the bucket, reconciles the catalog with it, and claims it."""
