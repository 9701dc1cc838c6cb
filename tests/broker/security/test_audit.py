"""The audit log: one JSON line per administrative request or denial, without secrets."""

import asyncio
import json
import logging
import ssl
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from broker.network.tls.harness import serving, tls_client, tls_config
from broker.running import RunningBroker, running, settings
from broker.serving import echo, framed, read_response, run, until
from kit.builders.certificates import CertificateAuthority
from kit.fakes.clock import FakeClock
from tierd.base.errors import StartRefused
from tierd.base.session import Session
from tierd.broker.common.audit_log import AuditFileSink, Auditor, Denial
from tierd.broker.components import BrokerComponents
from tierd.broker.security.admin_audit import with_auditing
from tierd.config.listeners import AccessSettings
from tierd.protocol.codes import ApiKey, ErrorCode, Operation, ResourceType
from tierd.protocol.primitives import RequestHeader


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_admin_requests_are_recorded_with_principal_and_outcome(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    with running(tmp_path, access=AccessSettings(audit_file=path)) as broker, Client(broker.address) as client:
        send_admin_requests(client)
    events = lines(path)
    assert [(line["event"], line["outcome"]) for line in events] == [
        ("create topic", "OK"),
        ("create topic", "TOPIC_ALREADY_EXISTS"),
        ("create topic", "OK"),
        ("alter settings", "OK"),
        ("add partitions", "OK"),
        ("delete records", "OK"),
        ("alter quota", "OK"),
        ("add access rule", "SECURITY_DISABLED"),
        ("delete group", "GROUP_ID_NOT_FOUND"),
        ("delete topic", "OK"),
    ]
    who = {"principal": "User:ANONYMOUS", "address": "127.0.0.1", "listener": "PLAINTEXT", "client_id": "test"}
    assert all(who.items() <= line.items() for line in events)
    assert events[0]["topic"] == "t"
    assert events[2]["on_first_mention"] is True
    assert (events[3]["resource"], events[3]["settings"]) == ("TOPIC:t", ["retention.ms"])
    assert "123456" not in path.read_text(), "setting values are not recorded"
    assert events[5]["partition"] == "t-0"
    assert (events[6]["entity"], events[6]["limits"]) == ({"user": "x"}, {"producer_byte_rate": 1e6})
    assert "ALLOW READ for User:x from * on TOPIC:LITERAL:t" in events[7]["rule"]
    assert path.stat().st_mode & 0o777 == 0o600


def send_admin_requests(client: Client) -> None:
    client.create("t")
    client.create("t")
    client.call(ApiKey.METADATA, 9, topics=[{"name": "made"}], allow_auto_topic_creation=True)
    change = {"name": "retention.ms", "config_operation": 0, "value": "123456"}
    resource = {"resource_type": 2, "resource_name": "t", "configs": [change]}
    for dry_run in (True, False):
        client.call(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, resources=[resource], validate_only=dry_run)
    grown = {"name": "t", "count": 2, "assignments": None}
    client.call(ApiKey.CREATE_PARTITIONS, 3, topics=[grown], timeout=5000, validate_only=False)
    client.produce("t", batch(2))
    gone = [{"name": "t", "partitions": [{"partition_index": 0, "offset": 1}]}]
    client.call(ApiKey.DELETE_RECORDS, 2, topics=gone, timeout=5000)
    entity = [{"entity_type": "user", "entity_name": "x"}]
    limits = [{"key": "producer_byte_rate", "value": 1e6, "remove": False}]
    client.call(ApiKey.ALTER_CLIENT_QUOTAS, 1, entries=[{"entity": entity, "ops": limits}], validate_only=False)
    rule = {
        "resource_type": 2,
        "resource_name": "t",
        "resource_pattern_type": 3,
        "principal": "User:x",
        "host": "*",
        "operation": 3,
        "permission_type": 3,
    }
    client.call(ApiKey.CREATE_ACLS, 3, creations=[rule])
    client.call(ApiKey.DELETE_GROUPS, 2, groups_names=["nobody"])
    client.call(ApiKey.DELETE_TOPICS, 6, topics=[{"name": "t", "topic_id": None}], timeout=5000)


def test_repeated_denials_are_recorded_at_each_doubling(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    held = AccessSettings(audit_file=path, authorizer=True)
    with running(tmp_path, access=held) as broker, Client(broker.address) as client:
        for _ in range(5):
            assert client.produce("t", batch(1)).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert client.create("t").error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        client.call(ApiKey.METADATA, 9, topics=None)  # names no topic, so nothing is denied
    events = lines(path)
    assert [line["times"] for line in events if line.get("api") == "PRODUCE"] == [1, 2, 4]
    (created,) = [line for line in events if line["event"] == "create topic"]
    assert (created["topic"], created["outcome"]) == ("t", "TOPIC_AUTHORIZATION_FAILED")
    (denied,) = [line for line in events if line.get("api") == "CREATE_TOPICS"]
    assert (denied["operation"], denied["resource"], denied["rule"]) == ("CREATE", "TOPIC:t", None)


def test_rotated_or_deleted_file_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    sink = AuditFileSink(path)
    sink.write("1")
    path.rename(tmp_path / "audit.log.1")
    sink.write("2")
    path.unlink()
    sink.write("3")
    assert ((tmp_path / "audit.log.1").read_text(), path.read_text()) == ("1\n", "3\n")
    sink.close()


def test_write_failure_is_logged_and_not_raised(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder = tmp_path / "audit"
    folder.mkdir()
    sink = AuditFileSink(folder / "audit.log")
    (folder / "audit.log").unlink()
    folder.rmdir()
    with caplog.at_level(logging.ERROR):
        sink.write("lost")
        sink.write("lost")
        sink.write("lost")
    assert [record.times for record in caplog.records] == [1, 2]  # type: ignore[attr-defined]
    folder.mkdir()
    sink.write("kept")
    assert (folder / "audit.log").read_text() == "kept\n"
    sink.close()


def test_startup_fails_if_the_audit_file_cannot_be_opened(broker: RunningBroker, tmp_path: Path) -> None:
    wanted = settings(tmp_path, access=AccessSettings(audit_file=tmp_path / "nowhere" / "audit.log"))
    with pytest.raises(StartRefused, match=r"tierd\.audit\.file"):
        broker.call(
            lambda: BrokerComponents(
                wanted, broker.registry, broker.partitions, None, broker.clock, worker=None, validator=None
            )
        )


def test_denials_are_rate_limited(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    clock = FakeClock()
    audit = Auditor([AuditFileSink(path)], clock)
    header = RequestHeader(int(ApiKey.METADATA), 9, 1, "x", Session(host="127.0.0.1"))
    for minute in range(2):
        for number in range(2000):
            audit.denied(Denial(header, Operation.DESCRIBE, ResourceType.TOPIC, f"{minute}-{number}", None))
        clock.advance(60_000)
    events = lines(path)
    assert len(events) == 1200
    assert [line["left_out"] for line in events if "left_out" in line] == [1400]
    audit.admin_request(header, "create topic", {"topic": "t"}, 0, None)
    assert lines(path)[-1]["left_out"] == 1400
    asyncio.run(audit.close())


def test_failed_requests_are_rate_limited_and_truncated(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    with running(tmp_path, access=AccessSettings(audit_file=path)) as broker, Client(broker.address) as client:
        groups = ["x" * 1200 + str(number) for number in range(2000)]
        client.call(ApiKey.DELETE_GROUPS, 2, groups_names=groups)
        client.create("t")
    events = lines(path)
    assert [line["event"] for line in events] == ["delete group"] * 600 + ["create topic"]
    assert events[-1]["left_out"] == 1400
    assert max(len(line["group"]) for line in events[:-1]) < 1100


def test_request_is_recorded_after_the_client_disconnects(broker: RunningBroker, tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    header = RequestHeader(int(ApiKey.DELETE_TOPICS), 6, 1, "x", Session(host="127.0.0.1"))

    async def scenario() -> None:
        audit, durable = Auditor([AuditFileSink(path)], FakeClock()), asyncio.Event()

        async def delete(header: RequestHeader, request: object) -> dict[str, object]:
            await durable.wait()
            return {"responses": [{"name": "t", "error_code": 0, "error_message": None}]}

        table = with_auditing({ApiKey.DELETE_TOPICS: delete, ApiKey.METADATA: delete}, audit, broker.partitions)
        waits = asyncio.ensure_future(table[ApiKey.DELETE_TOPICS](header, None))
        await asyncio.sleep(0)
        waits.cancel()  # as a connection does when its client disconnects
        durable.set()
        await audit.close()

    run(scenario())
    (line,) = lines(path)
    assert (line["event"], line["topic"], line["outcome"]) == ("delete topic", "t", "OK")


def test_auditing_continues_after_a_full_disk(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "audit.log"
    path.symlink_to("/dev/full")
    sink = AuditFileSink(path)
    sink.write("lost")
    path.unlink()
    sink.write("kept")
    assert path.read_text() == "kept\n"
    path.unlink()
    path.symlink_to("/dev/full")
    sink.write("lost")
    sink.close()
    assert [record.levelname for record in caplog.records] == ["ERROR", "ERROR"]


def test_rejected_certificate_is_recorded_but_port_scan_is_not(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    authority = CertificateAuthority(tmp_path / "ca")
    tls = tls_config(authority.sign("server"), ca=authority.file, client_auth="required")

    async def scenario() -> None:
        async with serving(echo, tls) as (served, _, port):
            served.audit = Auditor([AuditFileSink(path)], FakeClock())
            with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):  # noqa: PT012
                async with tls_client(port, authority.client(None)) as (reader, writer):
                    writer.write(framed(b"x"))
                    await read_response(reader)
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            await until(lambda: served.counters.handshakes_failed == 2)
            writer.close()
            await served.audit.close()

    run(scenario())
    (line,) = lines(path)
    assert (line["event"], line["address"], line["user"]) == ("authentication", "127.0.0.1", None)
    assert "no certificate" in line["why"]


def test_client_text_cannot_break_the_line_format(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    audit = Auditor([AuditFileSink(path)], FakeClock())
    nasty = 'x"\n\x00\u2028\ud800'
    header = RequestHeader(int(ApiKey.PRODUCE), 9, 1, nasty, Session(host="127.0.0.1"))
    audit.denied(Denial(header, Operation.WRITE, ResourceType.TOPIC, nasty, None))
    audit.authentication_failed(header.session, nasty, "unknown user", 1)
    events = lines(path)
    assert [line["event"] for line in events] == ["denied", "authentication"]
    assert events[0]["client_id"] == events[1]["user"] == nasty
    asyncio.run(audit.close())
