"""Benchmarks of the write-ahead log in the bucket."""
