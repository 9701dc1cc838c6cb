"""Measures the commands that find and read records, on generated archives at cloud latency."""
