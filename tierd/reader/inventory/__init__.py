"""Read-only bucket inventory: lists a bucket and derives its topics, partitions and authoritative segments."""
