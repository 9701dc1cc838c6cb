"""Ends the logs of a Kafka cluster's archive at the cut, so that own mode can continue them in the same prefix."""
