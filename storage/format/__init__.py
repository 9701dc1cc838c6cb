"""Encoders and decoders for Kafka's file formats, which storage/FORMAT.md describes."""
