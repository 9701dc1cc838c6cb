"""Builds test data: batches, logs, log directories, buckets and certificates."""
