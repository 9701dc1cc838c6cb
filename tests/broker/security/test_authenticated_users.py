"""ACLs, quotas and audit lines for users authenticated with SASL."""

import json
from pathlib import Path

from broker.client import Client, batch
from broker.network.sasl.harness import PASSWORD, authenticate, handshake, log_in, sasl_broker
from tierd.base.session import Principal
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import ApiKey, ErrorCode

SUPER_USER = "bob,="
RULE = {
    "resource_type": 2,
    "resource_name": "t",
    "resource_pattern_type": 3,
    "principal": "User:alice",
    "host": "*",
    "operation": 4,
    "permission_type": 3,
}


def test_acls_quotas_and_audit_lines_apply_per_user(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    held = AccessSettings(
        authorizer=True, super_users=(Principal("User", SUPER_USER),), audit_file=path, quota_windows=2
    )
    with (
        sasl_broker(tmp_path, access=held) as (broker, _),
        Client(broker.address) as admin,
        Client(broker.address) as alice,
        Client(broker.address) as thief,
    ):
        assert log_in(admin, "PLAIN", SUPER_USER).error_code == ErrorCode.NONE
        assert log_in(alice, "SCRAM-SHA-256").error_code == ErrorCode.NONE
        assert admin.create("t").error_code == ErrorCode.NONE
        assert alice.produce("t", batch(1)).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert admin.call(ApiKey.CREATE_ACLS, 3, creations=[RULE]).results[0].error_code == ErrorCode.NONE
        assert alice.produce("t", batch(1)).error_code == ErrorCode.NONE
        assert alice.fetch("t", 0).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        entity = [{"entity_type": "user", "entity_name": "alice"}]
        limits = [{"key": "producer_byte_rate", "value": 500.0, "remove": False}]
        admin.call(ApiKey.ALTER_CLIENT_QUOTAS, 1, entries=[{"entity": entity, "ops": limits}], validate_only=False)
        data = [{"name": "t", "partition_data": [{"index": 0, "records": batch(1, size=900)}]}]
        asked = {"transactional_id": None, "acks": -1, "timeout": 5000, "topic_data": data}
        assert admin.call(ApiKey.PRODUCE, 9, **asked).throttle_time.total_seconds() == 0
        assert alice.call(ApiKey.PRODUCE, 9, **asked).throttle_time.total_seconds() > 0
        handshake(thief, "PLAIN")
        assert authenticate(thief, b"\0alice\0guessed").error_code == ErrorCode.SASL_AUTHENTICATION_FAILED
    text = path.read_text()
    events = [json.loads(line) for line in text.splitlines()]
    assert [(line["event"], line["principal"]) for line in events] == [
        ("create topic", f"User:{SUPER_USER}"),
        ("denied", "User:alice"),
        ("add access rule", f"User:{SUPER_USER}"),
        ("denied", "User:alice"),
        ("alter quota", f"User:{SUPER_USER}"),
        ("authentication", None),
    ]
    assert (events[-1]["user"], events[-1]["outcome"]) == ("alice", "SASL_AUTHENTICATION_FAILED")
    assert {line["listener"] for line in events} == {"SASL_PLAINTEXT"}
    assert "guessed" not in text
    assert PASSWORD not in text
