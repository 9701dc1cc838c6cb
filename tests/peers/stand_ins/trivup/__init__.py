"""Replaces trivup, which starts brokers for confluent-kafka's tests, because a broker is already running."""
