"""Wrappers for real Kafka clients and command-line tools."""
