"""Archives the Kafka cluster's consumer group offsets and topic settings."""
