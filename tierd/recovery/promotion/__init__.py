"""Ends the archive of a Kafka cluster at the cut, so that own mode can continue it in the same bucket."""
