"""Injects faults into real components: S3 requests, TCP connections, processes and file systems."""
