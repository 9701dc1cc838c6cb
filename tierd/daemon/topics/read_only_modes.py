"""Refuses topic changes in watch and mirror mode, where Kafka owns the topics, and in the read-only archive mode."""

from tierd.base.errors import UsageError
from tierd.config.modes import describe_mode


def require_own_mode(mode: str) -> None:
    """Raise UsageError, with the alternative, unless *mode* is own mode."""
    if describe_mode(mode).has_source:
        raise UsageError(
            f"in {mode} mode, the topics belong to Kafka: change them with kafka-topics.sh or kafka-configs.sh. Set "
            'the retention of the archive under [topics."NAME"] in tierd.toml and restart tierd; `tierd erase` '
            "deletes archived records"
        )
    if not describe_mode(mode).accepts_writes:
        raise UsageError("archive mode only reads the bucket: change the topic on the tierd or Kafka that writes it")
