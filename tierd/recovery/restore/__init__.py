"""`tierd restore`: rebuilds Kafka partition directories from a bucket. It only reads the bucket and needs no daemon."""
