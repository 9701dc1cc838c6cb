"""Starts and stops real servers: tierd, Kafka, S3 servers and systemd."""
