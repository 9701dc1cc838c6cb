"""tierd's ACL matcher and Kafka's StandardAuthorizer agree on thousands of requests against random ACLs."""

import random
from collections.abc import Iterator

import pytest

from kit.servers import kafka
from tierd.broker.security.acl_binding import AclBinding
from tierd.broker.security.authorizer import AccessRequest, AclIndex
from tierd.protocol.codes import Operation, PatternType, PermissionType, ResourceType

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(120)]

NAMES = ["a", "ab", "abc", "abd", "b", "ba", "A", "", "*", "a*", "abcdefgh", "hardcode", "hard", "ä"]
PRINCIPALS = ["User:x", "User:y", "User:*", "Group:x"]
HOSTS = ["10.0.0.1", "10.0.0.2", "*"]
KINDS = [ResourceType.TOPIC, ResourceType.GROUP]
OPERATIONS = [operation for operation in Operation if operation > Operation.ANY]


def rules(rng: random.Random) -> Iterator[AclBinding]:
    for _ in range(rng.choice([0, 1, 2, 4, 8, 20])):
        yield AclBinding(
            rng.choice(KINDS),
            rng.choice([PatternType.LITERAL, PatternType.PREFIXED]),
            rng.choice([name for name in NAMES if name]),
            rng.choice(PRINCIPALS),
            rng.choice(HOSTS),
            rng.choice(OPERATIONS[:8]),
            rng.choice([PermissionType.ALLOW, PermissionType.ALLOW, PermissionType.DENY]),
        )


def test_acl_decisions_match_kafka() -> None:
    rng = random.Random(5)
    lines: list[str] = []
    ours: list[tuple[str, bool]] = []
    for _ in range(600):
        acls = sorted(set(rules(rng)))
        without = rng.random() < 0.3
        index = AclIndex(acls, allow_without_acl=without)
        lines.append(f"new\t{str(without).lower()}")
        lines += ("acl\t" + "\t".join(map(str, acl.row)) for acl in acls)
        for _ in range(25):
            principal, host = rng.choice(["User:x", "User:y", "User:z", "Group:x"]), rng.choice(HOSTS[:2])
            operation, kind = rng.choice(OPERATIONS[1:9]), rng.choice(KINDS)
            if rng.random() < 0.8:
                name = rng.choice([name for name in NAMES if name])
                lines.append(f"may\t{principal}\t{host}\t{int(operation)}\t{int(kind)}\t{name}")
                allowed = index.decide(AccessRequest(principal, host, operation, kind, name)).allowed
            else:
                lines.append(f"any\t{principal}\t{host}\t{int(operation)}\t{int(kind)}")
                allowed = index.decide_any(principal, host, operation, kind)
            ours.append((f"{lines[-1]} of {list(map(str, acls))}, {without=}", allowed))
    theirs = kafka.java(*kafka.prepare_program("Authorize"), stdin="\n".join(lines) + "\n").strip().splitlines()[-1]
    assert len(theirs) == len(ours)
    wrong = [request for (request, allowed), other in zip(ours, theirs, strict=True) if allowed is not (other == "1")]
    assert not wrong, f"{len(wrong)} of {len(ours)}, such as {min(wrong, key=len)}"
    assert 0.1 < theirs.count("1") / len(theirs) < 0.9
