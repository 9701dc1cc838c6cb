"""Mirror mode: fetches the record batches of a Kafka cluster into the broker's logs. Event loop thread only."""
