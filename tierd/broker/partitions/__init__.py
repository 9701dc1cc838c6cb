"""Partitions, the topic registry and the data directories that hold the logs."""
