"""A fake transaction verifier."""

from tierd.base.ids import TopicPartition
from tierd.broker.transactions.ports import VerificationQuery
from tierd.protocol.codes import ErrorCode


class FakeVerifier:
    """Accepts every producer, or rejects all with *error_code*. Records the queries."""

    def __init__(self, error_code: ErrorCode = ErrorCode.NONE) -> None:
        self.error_code = error_code
        self.queries: list[tuple[str, bool]] = []

    def covers(self, query: VerificationQuery) -> bool:
        return False

    async def verify(self, query: VerificationQuery, *, add: bool) -> dict[TopicPartition, ErrorCode]:
        self.queries += [(str(partition), add) for partition in query.partitions]
        return {} if self.error_code is ErrorCode.NONE else dict.fromkeys(query.partitions, self.error_code)
