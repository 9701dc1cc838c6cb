"""Selects the client properties of a replay."""

from tierd.kafka_client.client_properties import load_properties

__all__ = ["load_properties"]
