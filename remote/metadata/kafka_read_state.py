"""Whether a part of a Kafka cluster's metadata could be read, as the snapshots record it."""

from enum import StrEnum


class ReadState(StrEnum):
    """The values are stored, and appear in JSON output."""

    READ = "read"
    DENIED = "denied"
    UNSUPPORTED = "unsupported"
    UNSUPPORTED_LOGIN = "unsupported_login"
    NO_AUTHORIZER = "no_authorizer"
    NOT_IMPORTED = "not_imported"
    """An import has found that there are some."""
    FAILED = "failed"

    @classmethod
    def parse(cls, value: object) -> ReadState:
        """A value of a later release counts as FAILED."""
        return cls(str(value)) if value in list(cls) else cls.FAILED

    @property
    def explanation(self) -> str:
        return _EXPLANATIONS[self]


_EXPLANATIONS = {
    ReadState.READ: "the request succeeded",
    ReadState.DENIED: "tierd's Kafka user lacked the permission",
    ReadState.UNSUPPORTED: "the source had no request for it that tierd supports",
    ReadState.UNSUPPORTED_LOGIN: "the request is not supported with tierd's Kafka login",
    ReadState.NO_AUTHORIZER: "the source had no authorizer",
    ReadState.NOT_IMPORTED: "an import does not archive them",
    ReadState.FAILED: "the request failed",
}
