"""Where schemas come from: the archived topic in its variants, and a registry's REST API."""

import json
import ssl
import sys
from base64 import b64encode
from functools import partial
from hashlib import md5
from uuid import UUID

import click
import pytest

from kit.builders.certificates import CertificateAuthority
from kit.builders.schema_records import Registry, frame, running_registry, upload_topic
from kit.harnesses.records import T0_MS
from kit.ports import free_ports
from tierd.base.errors import TierdError, UsageError
from tierd.cli.common.decode_options import decode_options
from tierd.query.records.selection import Selection
from tierd.query.schemas import registries

STRING, INT = '"string"', '"int"'


def wrapper(field, kind, name="R"):
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind}]}


def test_deleted_schemas_still_decode_and_other_records_are_ignored(registry, decode):
    registry.write({"keytype": "NOOP", "magic": 0}, None)
    registry.write({"keytype": "CONFIG", "subject": None, "magic": 0}, {"compatibilityLevel": "NONE"})
    number = registry.register("t-value", INT, md5=b64encode(bytes(16)).decode())
    key = json.loads(registry.records[-1][0])
    registry.write(key, registry.schemas[0] | {"deleted": True, "references": None})
    registry.write({"keytype": "DELETE_SUBJECT", "subject": "t-value"}, {"subject": "t-value", "version": 1})
    registry.write({"keytype": "CLEAR_SUBJECT", "subject": "t-value"}, {"subject": "t-value"})
    registry.write(key, None)
    lost_race = {"schema": json.dumps(wrapper("a", "int"))}
    registry.write(key | {"seq": 2, "node": 1}, registry.schemas[0] | lost_race)
    result = decode([frame(number, b"\x02"), (None, b"\x04", (("__value_schema_id", b"\x01" + UUID(int=0).bytes),))])
    assert (result.values, result.lines) == ([1, 2], [])


def test_guid_in_a_header_is_the_hash_of_the_schema_with_its_metadata_and_rules(registry, decode):
    metadata = {"tags": {"R.a": ["PII", "X"]}, "properties": {"params": "1"}, "sensitive": []}
    rule = {"name": "n", "doc": None, "kind": "CONDITION", "tags": ["T"], "params": {"k": "v"}, "disabled": False}
    registry.register("inner", INT)
    fields = {"metadata": metadata, "ruleSet": {"domainRules": [rule, {"name": "m", "disabled": True}]}}
    registry.register("t-value", INT, references=[("I", "inner", 1)], **fields)
    registry.register("t-value", STRING, metadata={})
    hashed = {b'"int"Iinner\0\0\0\1\1R.aPIIXparams1\1nCONDITIONTkvm\1': b"\x02", b'"string"\1': b"\x02a"}
    headers = [(("__value_schema_id", b"\1" + md5(data, usedforsecurity=False).digest()),) for data in hashed]
    assert decode([(None, *pair) for pair in zip(hashed.values(), headers, strict=True)]).values == [1, "a"]


def test_reused_version_and_context_select_the_right_reference(registry, decode):
    for context, version_fields in ("", "ab"), (":.eu:", "c"):
        for field in version_fields:
            registry.register(f"{context}inner", wrapper(field, "int", "I"), version=1)
            registry.register(f"{context}outer", wrapper("x", "I"), references=[("I", "inner", 1)])
    assert decode([frame(n, b"\x02") for n in (2, 4, 6)]).values == [{"x": {name: 1}} for name in "abc"]


def test_id_of_several_schemas_is_used_only_if_the_result_is_certain(registry, decode):
    registry.register("other-value", wrapper("wrong", "int"), id=1)
    registry.register(":.eu:t-value", wrapper("right", "int"), id=1)
    for number, schemas in {2: (wrapper("a", "int"), wrapper("b", "int")), 3: (INT, STRING), 4: (INT, "{")}.items():
        for schema in schemas:
            registry.register("t-value", schema, id=number)
    result = decode([frame(1, b"\x02"), frame(2, b"\x02"), frame(3, b"\x02"), frame(3, b"\x02a"), frame(4, b"\x02")])
    assert (result.values, result.failures) == ([{"right": 1}, None, 1, "a", None], 2)


def test_recreated_schemas_topic_is_read_with_its_predecessors(decode, tmp_path):
    names = []
    for field in "ab":
        registry = Registry()
        registry.register("t-value", wrapper(field, "int"))
        registry.register("t-value", INT, id=ord(field))
        names.append(f"_schemas.{upload_topic(tmp_path, '_schemas', registry.records).topic_id}")
    result = decode([frame(number, b"\x02") for number in (1, 97, 98)])
    assert result.values == [None, 1, 1]
    assert result.lines[0].endswith(f"choose with --schemas-topic {' or '.join(sorted(names))}")
    assert [decode(None, schemas_topic=name).values[0] for name in names] == [{"a": 1}, {"b": 1}]


def test_gaps_invalid_records_and_late_schemas_are_noted(decode, tmp_path):
    registry = Registry()
    for _ in range(3):
        registry.register("t-value", INT)
    registry.register("t-value", wrapper("x", "I"), references=[("I", "t-value", 2)])
    records = [*registry.records, (None, None), (b"[]", b"1"), (registry.records[0][0], b'{"id":9,"version":1}')]
    upload_topic(tmp_path, "reg", records, (0, 1), (2, 7), time_ms=T0_MS + 2 * 86_400_000)
    result = decode([frame(number, b"\x02") for number in (1, 2, 3, 4)], schemas_topic="reg")
    assert result.values == [1, None, 1, None]
    expected = [
        "cannot read offset 1",
        "skipped 3 records",
        "older than",
        "no such schema",
        "version 2 of t-value",
        "2 k",
    ]
    assert [part in line for part, line in zip(expected, result.lines, strict=True)] == [True] * 6


def test_missing_or_wrong_schemas_topic_is_an_error(decode):
    with pytest.raises(UsageError, match=r"has no topic '_schemas'.*; pass --schema-registry URL"):
        decode([b"v"])
    with pytest.raises(UsageError, match="the archived topic t is not the topic of a schema registry"):
        decode(None, schemas_topic="t")


@pytest.mark.parametrize("use_url", [False, True])
@pytest.mark.parametrize("subject", ["t-key", "other-key"])
def test_binary_keys_are_framed_only_if_the_topic_has_a_key_subject(registry, decode, subject, use_url):
    number = registry.register(subject, STRING)
    keys = [frame(number, b"\x02a"), frame(number, b"\x04ab"), (42).to_bytes(8), bytes(16)]
    result = decode([(key, None) for key in keys], url=registry.url if use_url else None)
    is_own = subject == "t-key"
    assert (result.keys, result.failures) == (["a", "ab" if is_own else None, None, None], 2 * is_own)


def test_reports_are_bounded_and_escaped(registry, decode):
    number = registry.register("t-value", INT, "\x1b[2J")
    bad_header = (None, b"v", (("__value_schema_id", b"x"),))
    result = decode([bad_header, *[frame(number, b"")] * 100, *(frame(n, b"") for n in range(2, 101))])
    assert (len(result.lines), result.lines[-1]) == (31, "tierd: could not decode 200 keys or values")
    assert [line.endswith("\\x1b[2J is not supported") for line in result.lines[:5]] == [False, True, True, True, False]


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(registries, "_RETRY_DELAYS_S", (0, 0))


@pytest.mark.parametrize("in_url", [False, True])
def test_registry_gets_credentials_and_each_schema_is_requested_once(registry, decode, monkeypatch, impatient, in_url):
    monkeypatch.setenv(registries.USER_INFO_VARIABLE, "other:x" if in_url else "me:p@/é")
    registry.server.script = [lambda exchange: exchange.respond(503), lambda exchange: exchange.hang_up()]
    url = registry.url.replace("//", "//me:p%40%2Fé@") if in_url else registry.url + "/"
    assert decode([frame(registry.register("t-value", INT), b"\x02")] * 3, url=url).values == [1] * 3
    requests = [(item.target, item.headers["authorization"]) for item in registry.server.exchanges]
    assert requests == [("/schemas/ids/1?subject=t-value", "Basic " + b64encode("me:p@/é".encode()).decode())] * 3


def test_unusable_registry_is_one_error_without_the_password(registry, decode, monkeypatch, impatient, tmp_path):
    monkeypatch.setattr(registries, "_MAX_RESPONSE_BYTES", 1000)
    upload_topic(tmp_path, "t", [(None, frame(1, b""))] * 2)
    url = registry.url.replace("//", "//me:hunter2@")
    for cause, handler in {
        "denied .*HTTP 401": lambda exchange: exchange.respond(401, b"hunter2"),
        "unexpected response .*HTTP 404": lambda exchange: exchange.respond(404, b'{"error_code":404}'),
        "unexpected response .*HTTP 200": lambda exchange: exchange.respond(200, b"<html>"),
        "HTTP 302": lambda exchange: exchange.respond(302, Location=registry.url),
        "other than a schema": lambda exchange: exchange.respond(200, b"[1]"),
        "larger than the limit": lambda exchange: exchange.respond(200, bytes(2000)),
        "unavailable: HTTP 500": lambda exchange: exchange.respond(500),
        "unavailable: timed out": lambda exchange: exchange.stall(),
    }.items():
        registry.server.default = handler
        monkeypatch.setattr(registries, "_TIMEOUT_S", 0.05 if "timed" in cause else 10)
        with pytest.raises(TierdError, match=f"the schema registry at {registry.url} .*{cause}") as raised:
            decode(None, url=url)
        assert "hunter2" not in str(raised.value)
    with pytest.raises(TierdError, match=r"is unavailable: .*refused"):
        decode(None, url=f"http://127.0.0.1:{free_ports(1)[0]}")


def test_options_imply_decoding_and_are_validated(monkeypatch):
    def parse(*words):
        return click.command("c")(decode_options(lambda decoding: decoding)).main(words, standalone_mode=False)

    assert parse() is None
    assert [parse(word).schemas_topic for word in ("--decode", "--schemas-topic=s")] == ["_schemas", "s"]
    for url in ("me:hunter2@127.0.0.1", "http://me:hunter2/x@127.0.0.1", "http://127.0.0.1:1/hunter2@x"):
        with pytest.raises(UsageError, match="--schema-registry: ") as raised:
            parse("--schema-registry", url)
        assert "hunter2" not in str(raised.value)
    with pytest.raises(UsageError, match="cannot be combined"):
        parse("--schema-registry=http://127.0.0.1:1", "--schemas-topic=s")
    for missing in (("fastavro",), ("google", "google.protobuf", "grpc_tools")):
        with monkeypatch.context() as patch:
            for name in missing:
                patch.setitem(sys.modules, name, None)
            with pytest.raises(UsageError, match="pip install fastavro"):
                parse("--decode")


def test_https_requires_a_trusted_certificate(decode, tmp_path_factory, monkeypatch):
    authority = CertificateAuthority(tmp_path_factory.mktemp("tls"), has_key_usage=False)
    signed, context = authority.sign("registry"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(signed.certificate, signed.key)
    with running_registry(context) as registry:
        with pytest.raises(TierdError, match=r"cannot trust .*SSL_CERT_FILE"):
            decode([frame(registry.register("t-value", INT), b"\x02")], url=registry.url)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        assert decode(None, url=registry.url).values == [1]


def test_filters_that_see_decoded_records_get_the_flags(tmp_path):
    def parse(selection, *words):
        wrapped = decode_options(lambda decoding, selection: selection.decoding)
        command = click.command("c")(wrapped)
        command.callback = partial(wrapped, selection=selection)
        return command.main(words, standalone_mode=False)

    (tmp_path / "s.avsc").write_text(INT)
    value_schema = f"--value-schema={tmp_path}/s.avsc"
    assert parse(Selection(where="key"), "--connect-types") == ("--connect-types", "--decode")
    assert parse(Selection(latest_per_key=True), value_schema, "--connect-types") == (
        "--connect-types",
        "--value-schema",
    )
    assert parse(Selection(), "--decode") == ()
