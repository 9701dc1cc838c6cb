"""Decodes the keys and values that carry their own schema: Avro containers, and Kafka Connect's JSON."""

from functools import cached_property
from typing import TYPE_CHECKING

from tierd.tools.schemas.connect_json import ConnectJsonFormat
from tierd.tools.schemas.framing import Frame, Framing
from tierd.tools.schemas.model import DecodeError, FormatOptions, Reading, describe_error

if TYPE_CHECKING:
    from tierd.tools.schemas.avro_container import ContainerFormat


class EmbeddedSchemas:
    """Use it from one thread."""

    def __init__(self, options: FormatOptions) -> None:
        self._options = options
        self._connect_json = ConnectJsonFormat(options)

    def decode(self, frame: Frame) -> Reading | None:
        """Return None if *frame* has no schema to apply. Raises DecodeError."""
        if frame.framing is Framing.CONNECT_JSON and self._options.connect_types:
            return self._connect_json.decode(frame.payload)
        if frame.framing is not Framing.CONTAINER:
            return None
        try:
            return self._containers.decode(frame.payload)
        except Exception as error:  # noqa: BLE001 (the library raises many types for a bad schema)
            raise DecodeError(describe_error(error)) from None

    def is_connect_json(self, data: bytes) -> bool:
        return self._connect_json.has_schema(data)

    @cached_property
    def _containers(self) -> ContainerFormat:
        from tierd.tools.schemas.avro_container import ContainerFormat  # slow to import

        return ContainerFormat(self._options)
