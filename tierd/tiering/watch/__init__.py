"""Watch mode: pins the closed segments of a Kafka broker and uploads those of the partitions that it leads."""
