"""Sends every API request under various ACLs and summarizes the responses, to compare tierd with Kafka.

All clients are User:ANONYMOUS and are distinguished by source address. SUPERUSER has all permissions. To record a
real Kafka's responses, run this module with `python -m` and the output file, with tests/ on the path.
"""

import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from kio.index import load_response_schema

from broker.client import Client, batch
from kit.checkers.acl_cases import T1, T2, Case, Grant, IdOf, cases, cluster
from kit.harnesses.daemon_ops import until
from kit.paths import TESTS
from kit.servers.kafka import Kafka
from tierd.broker.security.acl_binding import CLUSTER_NAME
from tierd.protocol.codes import API, ApiKey, PatternType, PermissionType, ResourceType, has_flexible_header
from tierd.protocol.codes import Operation as Op
from tierd.protocol.generic_codec import DecodeCursor, field_specs, get_reader

SUPERUSER, USER = "127.0.0.2", "127.0.0.1"
ANONYMOUS = "User:ANONYMOUS"
RECORDING = TESTS / "broker" / "security" / "kafka-access.json"

_SHOWN = {"name", "topic", "topic_name", "group_id", "transactional_id", "resource_name"}
_SHOWN |= {"user", "key"}
_SHOWN |= {"partition_index", "index", "partition"}


def summarize_response(entity: Any) -> Any:
    """Reduce a response to its error codes, its authorized operations, and the resources that they refer to."""
    kept: dict[str, Any] = {}
    for shape in field_specs(type(entity)):
        value = getattr(entity, shape.name)
        if shape.name == "configs":
            continue  # the set of configs does not depend on permissions
        if shape.array and shape.entity is not None:
            rows = [summarize_response(row) for row in value or ()]
            kept[shape.name] = sorted((row for row in rows if not _is_internal(row)), key=json.dumps)
        elif shape.name.endswith("error_code") or shape.name.endswith("authorized_operations"):
            kept[shape.name] = int(value)
        elif shape.name in _SHOWN:
            kept[shape.name] = value
    return {name: value for name, value in kept.items() if value not in ([], {})}


def _is_internal(row: dict[str, Any]) -> bool:
    """Whether the row is about an internal topic."""
    return str(row.get("name") or row.get("topic") or "").startswith("__")


class AclProbe:
    """Two connections to a broker: a superuser, and a user who has only the permissions granted for each case."""

    def __init__(self, address: tuple[str, int], stack: ExitStack) -> None:
        self.superuser = stack.enter_context(Client(address, SUPERUSER))
        self.user = stack.enter_context(Client(address, USER))

    def prepare(self) -> None:
        """Create topics, a group with offsets and a transactional id, then deny the user everything."""
        for name in (T1, T2):
            self.superuser.create(name)
        for name in (T1, T2):
            # a real Kafka needs a moment to lead a new partition
            until(name, lambda name=name: self.superuser.produce(name, batch(2)).error_code == 0)  # type: ignore[misc]
        shown = self.superuser.call(ApiKey.METADATA, 12, topics=[{"name": name} for name in (T1, T2)]).topics
        self._ids = {row.name: row.topic_id for row in shown}
        first = (ApiKey.FIND_COORDINATOR, ApiKey.OFFSET_COMMIT, ApiKey.INIT_PRODUCER_ID)
        for case in (case for key in first for case in cases() if case.key is key):
            until(case.key.name, lambda case=case: self._codes(case) == {0}, timeout_s=30)  # type: ignore[misc]
        every = [
            (Op.ALL, kind, CLUSTER_NAME if kind is ResourceType.CLUSTER else "*") for kind in list(ResourceType)[2:6]
        ]
        # Kafka connects to its own controller from the user's address, also to distribute these ACLs.
        self._change_acls([*(_row(grant, SUPERUSER) for grant in every), _row(cluster(Op.CLUSTER_ACTION), USER)])

    def run_case(self, case: Case) -> Iterator[tuple[str, Any]]:
        """Yield a description of each set of grants, with the summary of the response under it."""
        for grants in [[], *case.grants]:
            rows = [_row(grant, USER) for grant in grants]
            self._change_acls(rows)
            response = self._call(self.user, case)
            self._change_acls(rows, delete=True)
            description = ", ".join(f"{op.name} {kind.name} {name}" for op, kind, name in grants)
            yield description or "nothing", summarize_response(response)

    def _call(self, client: Client, case: Case) -> Any:
        version = API[case.key].last if case.version is None else case.version
        client.send(case.key, version, **self._with_ids(case.fields))
        raw = memoryview(client.frame())
        schema = load_response_schema(case.key, version)
        head = 5 if has_flexible_header(case.key, version) else 4
        return get_reader(schema)(
            DecodeCursor(raw, head)
        )  # kio cannot read a timestamp of -1, which some responses use for "none"

    def _with_ids(self, value: Any) -> Any:
        if isinstance(value, IdOf):
            return self._ids[value.name]
        if isinstance(value, dict):
            return {name: self._with_ids(field) for name, field in value.items()}
        return [self._with_ids(row) for row in value] if isinstance(value, list) else value

    def _codes(self, case: Case) -> set[int]:
        return set(_codes(summarize_response(self._call(self.superuser, case))))

    def _change_acls(self, rows: list[dict[str, Any]], *, delete: bool = False) -> None:
        """Create or delete ACLs, and wait until the broker enforces the change."""
        if not rows:
            return
        if delete:
            self.superuser.call(ApiKey.DELETE_ACLS, 3, filters=[_filter(row) for row in rows])
        else:
            self.superuser.call(ApiKey.CREATE_ACLS, 3, creations=rows)
        for row in rows:
            until("the rule", lambda row=row: bool(self._described(row)) is not delete, timeout_s=30)  # type: ignore[misc]

    def _described(self, row: dict[str, Any]) -> Any:
        return self.superuser.call(ApiKey.DESCRIBE_ACLS, 3, **_filter(row)).resources


def _codes(kept: Any) -> Iterator[int]:
    for name, value in kept.items():
        if name.endswith("error_code"):
            yield value
        elif isinstance(value, list):
            for row in value:
                yield from _codes(row)


def _row(grant: Grant, host: str) -> dict[str, Any]:
    operation, kind, name = grant
    return {
        "resource_type": kind,
        "resource_name": name,
        "resource_pattern_type": PatternType.LITERAL,
        "principal": ANONYMOUS,
        "host": host,
        "operation": operation,
        "permission_type": PermissionType.ALLOW,
    }


def _filter(row: dict[str, Any]) -> dict[str, Any]:
    return {
        "resource_type_filter": row["resource_type"],
        "resource_name_filter": row["resource_name"],
        "pattern_type_filter": row["resource_pattern_type"],
        "principal_filter": row["principal"],
        "host_filter": row["host"],
        "operation": row["operation"],
        "permission_type": row["permission_type"],
    }


def collect_responses(address: tuple[str, int], wanted: Sequence[Case] | None = None) -> dict[str, dict[str, Any]]:
    """Return the summaries of all responses, by case and grants."""
    with ExitStack() as stack:
        probe = AclProbe(address, stack)
        probe.prepare()
        return {case.name: dict(probe.run_case(case)) for case in wanted or cases()}


SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
    "auto.create.topics.enable": "true",
}


def collect_kafka_responses(home: Path) -> dict[str, dict[str, Any]]:
    kafka = Kafka(home, SETTINGS).start()
    try:
        return collect_responses(("127.0.0.1", kafka.port))
    finally:
        kafka.kill()  # a clean shutdown needs permissions that the broker lacks here


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        responses = collect_kafka_responses(Path(folder))
    Path(sys.argv[1]).write_text(json.dumps(responses, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
