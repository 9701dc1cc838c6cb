"""`tierd import`: uploads Kafka log directories to a bucket without a broker."""
