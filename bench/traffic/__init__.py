"""Compares mirror mode and replay with release 0.2.0, for small batches and high network latency."""
