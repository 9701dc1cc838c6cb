"""A fake transaction verifier."""

from tierd.base.ids import TopicPartition
from tierd.broker.transactions.ports import VerificationQuery
from tierd.wire.errors import ErrorCode


class FakeVerifier:
    """Accepts every producer, or rejects all with *answer*. Records the queries."""

    def __init__(self, answer: ErrorCode = ErrorCode.NONE) -> None:
        self.answer = answer
        self.asked: list[tuple[str, bool]] = []

    def covers(self, question: VerificationQuery) -> bool:
        return False

    async def verify(self, question: VerificationQuery, *, add: bool) -> dict[TopicPartition, ErrorCode]:
        self.asked += [(str(place), add) for place in question.partitions]
        return {} if self.answer is ErrorCode.NONE else dict.fromkeys(question.partitions, self.answer)
