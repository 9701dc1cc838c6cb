"""Measures mirror mode with default settings, between a real Kafka and a store with cloud latency."""
