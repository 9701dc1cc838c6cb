"""The Produce API: checks batches and appends them to local logs."""
