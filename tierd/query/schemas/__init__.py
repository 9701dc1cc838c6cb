"""Decodes Avro, Protobuf and JSON Schema records in Schema Registry framing to JSON (docs/read/searching.md)."""
