"""Assigns topic ids to logs that have no Kafka topic id, and tells a re-created topic from the original."""
