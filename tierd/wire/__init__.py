"""Encoding and decoding of the Kafka wire protocol. This package does no I/O."""
