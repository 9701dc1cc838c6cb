"""The local log in Kafka's on-disk format. It knows files, offsets and batches, but no bucket or socket."""
