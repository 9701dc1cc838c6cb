"""Details of ACL evaluation that the comparison with Kafka does not cover."""

import pytest

from tierd.broker.security.acl_binding import AclBinding
from tierd.broker.security.authorizer import AccessRequest, AclIndex, address_forms
from tierd.protocol.codes import Operation, PatternType, PermissionType, ResourceType


@pytest.mark.parametrize(
    ("host", "written"),
    [
        ("10.0.0.1", {"10.0.0.1"}),
        ("::1", {"::1", "0:0:0:0:0:0:0:1"}),
        ("fe80::a%eth0", {"fe80::a%eth0", "fe80::a", "fe80:0:0:0:0:0:0:a"}),
        ("::ffff:10.0.0.1", {"::ffff:10.0.0.1", "10.0.0.1"}),
        ("", {""}),
    ],
)
def test_host_matches_in_every_address_form(host: str, written: set[str]) -> None:
    assert address_forms(host) == written
    for one in written:
        acl = AclBinding(
            ResourceType.TOPIC, PatternType.LITERAL, "t", "User:x", one, Operation.READ, PermissionType.ALLOW
        )
        verdict = AclIndex([acl], allow_without_acl=False).decide(
            AccessRequest("User:x", host, Operation.READ, ResourceType.TOPIC, "t")
        )
        assert (verdict.allowed, verdict.acl) == (True, acl)


def test_decision_names_the_deciding_acl() -> None:
    allow = AclBinding(ResourceType.TOPIC, PatternType.LITERAL, "*", "User:*", "*", Operation.ALL, PermissionType.ALLOW)
    deny = AclBinding(
        ResourceType.TOPIC, PatternType.PREFIXED, "se", "User:x", "*", Operation.READ, PermissionType.DENY
    )
    rules = AclIndex([allow, deny], allow_without_acl=True)

    def by(topic: str, operation: Operation) -> AclBinding | None:
        return rules.decide(AccessRequest("User:x", "h", operation, ResourceType.TOPIC, topic)).acl

    assert by("secret", Operation.READ) is deny
    assert by("secret", Operation.WRITE) is by("open", Operation.READ) is allow
    assert str(deny) == "DENY READ for User:x from * on TOPIC:PREFIXED:se"
