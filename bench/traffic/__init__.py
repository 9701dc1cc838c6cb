"""Benchmarks of mirror mode and replay with small batches and high network latency, and of launch times."""
