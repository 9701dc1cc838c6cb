"""Every connection to a Kafka cluster: admin requests through librdkafka, and batches through tierd's own client.

From the bottom, that client is `messages.py`, `broker_connection.py` and `cluster_connections.py`. It also sends
ListOffsets, because librdkafka can use freed memory after a timeout of that request. `client_properties.py` and
`tls.py` give both clients the same settings.
"""
