"""Read-only logs whose data tierd does not own: a Kafka broker's replica, or a bucket alone."""
