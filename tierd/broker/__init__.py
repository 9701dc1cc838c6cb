"""The Kafka broker: serves the Kafka protocol from local logs and from remote storage."""
