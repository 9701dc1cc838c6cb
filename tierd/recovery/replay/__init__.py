"""Produces archived records into a running Kafka cluster exactly once, and translates consumer group offsets."""
