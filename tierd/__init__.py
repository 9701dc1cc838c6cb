"""tierd stores Kafka-format logs on local disk and tiers them to S3-compatible storage."""

from tierd import moved_names

__version__ = "0.1.0"

moved_names.install()
