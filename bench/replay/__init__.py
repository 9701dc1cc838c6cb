"""Measures `tierd replay` into a real Kafka. See `python -m bench.replay --help`."""
