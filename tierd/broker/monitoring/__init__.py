"""Partition status and problem reports for `tierd status`, /health and the metrics."""
