"""Benchmarks of the paths that use the bucket, at cloud latency. See `python -m bench.archive --help`."""
