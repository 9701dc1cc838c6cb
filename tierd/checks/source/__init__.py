"""Compares an archive with the Kafka cluster that it was taken from, for `tierd verify --source`.

It is an independent witness: it reads the cluster with librdkafka, and uses nothing of the mirror's fetcher.
"""
