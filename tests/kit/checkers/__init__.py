"""Reference models, invariants, and comparisons with the recorded behavior of Kafka."""
