"""Kafka's wire format: codecs for requests, responses and the records of internal topics. No I/O."""
