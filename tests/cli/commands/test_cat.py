"""`tierd cat` on directory buckets, in this process and with real pipes and terminals."""

import io
import json
import os
import pty
import stat
import subprocess
import sys
import tty
from contextlib import suppress
from random import Random

import pytest

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.builders.schema_records import Registry, frame, upload_topic
from kit.harnesses.cli import tierd
from kit.harnesses.record_outputs import parse_json_lines, parse_text_lines, upload, with_position
from kit.harnesses.records import T0_MS, fill_randomly
from tierd import open_archive
from tierd.base.errors import UsageError
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


def bucket_with(folder, values):
    log = PartitionBuilder("t")
    log.batches += [encode_batch([Record(n, T0_MS, None, value)], leader_epoch=EPOCH) for n, value in enumerate(values)]
    upload(folder, log, (0, log.end))
    return f"--remote=file:{folder}"


def start_cat(*words, **options):
    return subprocess.Popen([sys.executable, "-m", "tierd", "cat", "t", *words], stderr=subprocess.PIPE, **options)


def test_several_keys_are_refused(capsys, tmp_path):
    log = PartitionBuilder("t")
    log.batches.append(encode_batch([Record(0, T0_MS, b"a", b""), Record(1, T0_MS, b"b", b"")], leader_epoch=EPOCH))
    upload(tmp_path, log, (0, log.end))
    result = tierd(capsys, "cat", "t", f"--remote=file:{tmp_path}", "--key", "a", "--key", "b", "-f", "%k")
    assert (result.code, result.out) == (2, "")
    assert "only one key can be selected" in result.err


def test_options_select_records_in_every_output_form(capsys, tmp_path):
    log = PartitionBuilder("t", 1)
    written, committed, _ = fill_randomly(log, Random(2), 40)
    upload(tmp_path, log, (0, log.end))
    written, committed = with_position("t", 1, written), with_position("t", 1, committed)
    for words, expected in {
        "": committed,
        "--isolation read_uncommitted": written,
        "--partition 0": [],
        "--partition 1 --limit 3": committed[:3],
        "--partition 1 --from-offset 20 --to-offset 60": [r for r in committed if 20 <= r.offset < 60],
        f"--since {T0_MS + 20_000} --until 2023-11-14T22:14:20Z": [
            r for r in committed if T0_MS + 20_000 <= r.timestamp < T0_MS + 60_000
        ],
        "--since 2h": [],
        "--key k1": [r for r in committed if r.key == b"k1"],
        "--key=": [r for r in committed if r.key == b""],
    }.items():
        for encoding in ("utf8", "base64"):
            command = ("cat", "t", f"--remote=file:{tmp_path}", "--encoding", encoding, *words.split())
            text, lines = tierd(capsys, *command), tierd(capsys, *command, "--json")
            assert (text.code, lines.code, lines.other_err) == (0, 0, text.other_err)
            end = "time" if "--until" in words else "offset" if "--to-offset" in words else None
            notes = [f"in progress at the end {end}" in line for line in text.other_err.splitlines()]
            assert notes == ([True] if end else [])
            assert parse_text_lines("t", text.out, encoding) == parse_json_lines(lines.out, encoding) == expected


@pytest.mark.parametrize("words", [("nope",), ("t", "--since", "soon"), ("t", "--partition", "9")])
def test_error_leaves_the_json_stream_empty(capsys, tmp_path, words):
    result = tierd(capsys, "cat", *words, bucket_with(tmp_path, [b"v"]), "--json")
    assert (result.code, result.out, result.err.count("\n")) == (2, "", 1)


@pytest.mark.parametrize("as_json", [True, False])
def test_control_characters_are_escaped_on_a_terminal(tmp_path, as_json):
    value = "\x1b[2J\x07\x7f\x9b\u202e\u2067é".encode()
    master, terminal = pty.openpty()
    tty.setraw(terminal)
    with start_cat(bucket_with(tmp_path, [value]), *["--json"] * as_json, stdout=terminal) as process:
        os.close(terminal)
        shown = b""
        with open(master, "rb", buffering=0) as screen, suppress(OSError):  # EIO when the terminal is closed
            while chunk := screen.read(4096):
                shown += chunk
    text = shown.decode()
    assert process.returncode == 0
    assert text.replace("\t", "").removesuffix("\n").isprintable()
    assert "é" in text
    assert (parse_json_lines(text) if as_json else parse_text_lines("t", text))[0].value == value


@pytest.mark.parametrize("is_terminated", [False, True])
def test_closed_pipe_or_sigterm_ends_the_command_and_deletes_its_catalog(tmp_path, is_terminated):
    remote, temporary = bucket_with(tmp_path / "bucket", [b"v" * 100_000] * 50), tmp_path / "tmp"
    temporary.mkdir()
    with start_cat(remote, "--json", stdout=subprocess.PIPE, env=os.environ | {"TMPDIR": str(temporary)}) as process:
        assert json.loads(process.stdout.readline())["offset"] == 0
        assert list(temporary.iterdir())
        (process.terminate if is_terminated else process.stdout.close)()
        ended = process.wait(60), process.stderr.read().strip()
    assert not list(temporary.iterdir())
    assert ended == ((1, b"tierd: interrupted") if is_terminated else (0, b""))


def test_interrupted_write_leaves_nothing_that_could_block_the_exit(capsys, monkeypatch, tmp_path):
    class InterruptedPipe(io.FileIO):
        def write(self, data):
            if stat.S_ISFIFO(os.fstat(self.fileno()).st_mode):
                raise KeyboardInterrupt
            return super().write(data)

    read_end, write_end = os.pipe()
    with io.TextIOWrapper(io.BufferedWriter(InterruptedPipe(write_end, "w"))) as pipe:
        monkeypatch.setattr(sys, "stdout", pipe)
        assert tierd(capsys, "cat", "t", bucket_with(tmp_path, [b"v"])).code == 1
        is_redirected = not stat.S_ISFIFO(os.fstat(write_end).st_mode)
        with open(os.devnull, "w") as null:
            os.dup2(null.fileno(), write_end)
    os.close(read_end)
    assert is_redirected


@pytest.mark.parametrize(
    "daemon_settings",
    [
        'mode = "watch"\nwatch.kafka.config = "absent.properties"',
        'mode = "watch"',
        'mode = "archive"',
        'data = ["a", "b"]',
    ],
)
def test_configuration_needs_only_its_bucket_settings(capsys, tmp_path, daemon_settings):
    bucket_with(tmp_path / "bucket", [b"v"])
    config = tmp_path / "tierd.toml"
    config.write_text(f'{daemon_settings}\nremote.url = "file:bucket"\n')
    result = tierd(capsys, "cat", "t", "-c", config)
    assert (result.code, result.other_err, result.out[-2:]) == (0, "", "v\n")
    for setting in ("remote.s3.sse.mode=customer", "remote.s3.sse.mod=none"):
        assert tierd(capsys, "cat", "t", "-c", config, "--set", setting).code == 2


def test_closed_pipe_is_noticed_while_no_record_matches(capsys, monkeypatch, tmp_path):
    log = PartitionBuilder("t")
    for _ in range(3):
        log.data(T0_MS)
    upload(tmp_path, log, (0, 1), (2, 3))
    read_end, write_end = os.pipe()
    with open(write_end, "w") as pipe:
        monkeypatch.setattr(sys, "stdout", pipe)
        assert "cannot read offset 1" in tierd(capsys, "cat", "t", f"--remote=file:{tmp_path}", "--key=other").err
        os.close(read_end)
        assert tierd(capsys, "cat", "t", f"--remote=file:{tmp_path}", "--key=other").err == ""


def two_partitions(folder):
    """The partitions take turns. The record at second n has the value `value n`, and every third has two headers."""
    first = PartitionBuilder("t")
    for log in (first, PartitionBuilder("t", 1, first.topic_id)):
        for offset in range(5):
            n = 2 * offset + log.partition
            headers = (("a", b"x=y"), ("b", b"\0" if n else b"")) if n % 3 == 0 else (("b", None),)
            record = Record(offset, T0_MS + 1000 * n, b"%d" % n, b"value\n%d" % n, headers)
            log.batches.append(encode_batch([record], leader_epoch=EPOCH))
        upload(folder, log, (0, 5))
    return f"--remote=file:{folder}"


def test_filters_order_and_last_work_in_every_output_form(capsys, tmp_path):
    remote = two_partitions(tmp_path)
    for words, keys in {
        "--order time": "0123456789",
        "--order time --limit 3": "012",
        "--last 3": "879",
        "--last 3 --order time": "789",
        "--last 0": "",
        "--header a=x=y": "0639",
        "--header b=": "0",
        "--header a=x=y --header-base64 b=AA --last 2": "69",
        "--grep (?i)E\\n[1-4]$ --order time": "1234",
    }.items():
        command = ("cat", "t", remote, *words.split())
        raw, text, lines = (tierd(capsys, *command, *form) for form in (["-f", "%k:%s,"], [], ["--json"]))
        assert (raw.code, raw.other_err, raw.out) == (0, "", "".join(f"{key}:value\n{key}," for key in keys)), words
        assert parse_text_lines("t", text.out) == parse_json_lines(lines.out)
        assert b"".join(record.key for record in parse_json_lines(lines.out)) == keys.encode()


def test_api_takes_header_and_value_filters(tmp_path):
    two_partitions(tmp_path)
    with open_archive(f"file:{tmp_path}") as archive:
        for headers in ({"a": "x=y", "b": b"\0"}, [("a", b"x=y"), ("b", "\0")]):
            assert [record.key for record in archive.read("t", headers=headers, grep="[0-6]")] == [b"6", b"3"]
        for arguments in ({"headers": "a=b"}, {"headers": {"a": None}}, {"headers": 1}, {"grep": b"x"}, {"grep": "("}):
            with pytest.raises(UsageError):
                archive.read("t", **arguments)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--last 1 --limit 1", "cannot be combined"),
        ("--last -1", "is negative"),
        ("-f %s --json", "cannot be combined with --json"),
        ("-f %s --encoding base64", "cannot be combined with --encoding"),
        ("--format json", "has no token"),
        ("-f %z", "unknown token '%z'"),
        ("--header a", "is not NAME=VALUE"),
        ("--header-base64 a=?", "is not base64"),
        ("--grep (", "invalid regular expression"),
        ("--grep a --grep b", "cannot be repeated"),
        ("--since 2026-01-02T00:00:00Z --until 2026-01-01T00:00:00Z", "before its start at 2026-01-02"),
    ],
)
def test_invalid_options_are_usage_errors(capsys, tmp_path, words, expected):
    result = tierd(capsys, "cat", "t", bucket_with(tmp_path, [b"v"]), *words.split())
    assert (result.code, result.out) == (2, "")
    assert expected in result.err


@pytest.mark.parametrize("order", ["partition", "time"])
def test_only_a_printed_record_that_does_not_decode_fails_the_command(capsys, tmp_path, order):
    registry = Registry()
    schema_id = registry.register("t-value", '"string"')
    upload_topic(tmp_path, "_schemas", registry.records)
    upload_topic(tmp_path, "t", [(None, frame(schema_id, b"\x02a")), (None, frame(schema_id, b"\x08b"))])
    command = ("cat", "t", f"--remote=file:{tmp_path}", "--decode", "--order", order)
    first, both = tierd(capsys, *command, "--limit=1", "-f", "%s"), tierd(capsys, *command, "--json")
    assert (first.code, first.out, first.other_err) == (0, '"a"', "")
    assert (both.code, [json.loads(line)["value"] for line in both.out.splitlines()]) == (
        1,
        ["a", frame(schema_id, b"\x08b").decode()],
    )
