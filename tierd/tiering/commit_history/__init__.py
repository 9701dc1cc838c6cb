"""The commit history: the offset commits of a Kafka cluster, which make the offsets of a consistent recovery exact."""
