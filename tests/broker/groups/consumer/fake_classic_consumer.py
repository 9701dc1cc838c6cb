"""A simulated classic consumer that joins, assigns if it is the leader, syncs and sends heartbeats."""

from typing import Any

from broker.groups.harness import CoordinatorHarness, join, ms, request, sync
from kit.workloads.mixed_group import subscription
from tierd.broker.groups.classic_model import encode_assignment, read_assignment
from tierd.protocol.codes import ApiKey, ErrorCode

PARTITIONS = 3


class ClassicConsumer:
    """`owned` holds its partitions by topic name. An eager consumer revokes all of them before it rejoins."""

    def __init__(
        self, harness: CoordinatorHarness, *topics: str, eager: bool = True, protocol: str = "range", **more: Any
    ) -> None:
        self.harness, self.topics, self.eager, self.protocol, self.more = harness, topics, eager, protocol, more
        self.id, self.generation = "", -1
        self.owned: dict[str, set[int]] = {}

    async def send_join(self, **fields: Any) -> Any:
        if self.eager:
            self.owned = {}
        return await self.harness.send(ApiKey.JOIN_GROUP, 9, join(9, self.id, **self.join_fields(**fields)))

    def join_fields(self, **fields: Any) -> dict[str, Any]:
        """Return the fields of its JoinGroup request."""
        metadata = subscription(*self.topics, owned=self.owned)
        usual = {"protocols": [{"name": self.protocol, "metadata": metadata}], "session_timeout": ms(10_000)}
        return self.more | usual | fields

    async def join(self) -> Any:
        """Join and sync until the consumer has an assignment."""
        answer = await self.send_join()
        if answer.error_code == ErrorCode.MEMBER_ID_REQUIRED:
            self.id = answer.member_id
            answer = await self.send_join()
        if answer.error_code == ErrorCode.NONE:
            self.id, self.generation = answer.member_id, answer.generation_id
            shares: dict[str, bytes] = {}
            if answer.leader == self.id:
                everything = [(topic, n) for topic in self.topics for n in range(PARTITIONS)]
                shares = {
                    member.member_id: encode_assignment(1, everything[at :: len(answer.members)])
                    for at, member in enumerate(answer.members)
                }
            assert await self.sync(shares) == ErrorCode.NONE
        return answer

    async def sync(self, shares: dict[str, bytes] | None = None, **fields: Any) -> int:
        fields = {"protocol_name": self.protocol, "group_instance_id": self.more.get("group_instance_id"), **fields}
        answer = await self.harness.send(
            ApiKey.SYNC_GROUP, 5, sync(5, self.id, self.generation, shares or {}, **fields)
        )
        if answer.error_code == ErrorCode.NONE:
            self.owned = {topic: set(parts) for topic, parts in read_assignment(answer.assignment).items()}
        return int(answer.error_code)

    async def heartbeat(self, generation: int | None = None) -> int:
        message = request(
            ApiKey.HEARTBEAT,
            4,
            group_id="g",
            generation_id=self.generation if generation is None else generation,
            member_id=self.id,
            group_instance_id=self.more.get("group_instance_id"),
        )
        return int((await self.harness.send(ApiKey.HEARTBEAT, 4, message)).error_code)

    async def leave(self) -> int:
        message = request(ApiKey.LEAVE_GROUP, 5, group_id="g", members=[{"member_id": self.id}])
        return int((await self.harness.send(ApiKey.LEAVE_GROUP, 5, message)).members[0].error_code)
