"""`tierd demo`: the command, its daemon process, and its Kafka clients."""
