"""Size and nesting limits of the files that settings name, and files that are pipes, devices or directories."""

import os
import re
import resource
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kit.builders.certificates import CertificateAuthority
from tierd.base.errors import UsageError
from tierd.base.java_properties import parse_properties
from tierd.broker.network.tls import make_context
from tierd.config.command_line import CommandLineOptions
from tierd.config.listeners import Tls
from tierd.config.load import load, load_report
from tierd.kafka_client.client_properties import load_connection_properties

MEMORY_CAP_BYTES = 1024**3
CHECK = "config check --data d --set "
COMMANDS = [
    "config check -c {}",
    "config check --mode watch --remote file:b --kafka-config {}",
    CHECK + "remote.encryption.key.files={}",
    CHECK + "remote.url=s3://bucket/ --set remote.s3.sse.mode=customer --set remote.s3.sse.customer.key.file={}",
    CHECK + "listener.security.protocol=SSL --set listener.ssl.certificate.location={}",
    CHECK + "listener.security.protocol=SASL_PLAINTEXT --set listener.sasl.enabled.mechanisms=OAUTHBEARER "
    "--set listener.sasl.oauthbearer.jwks.location={}",
    "users add alice --data d --password-file {}",
    "replay t --remote file:. --bootstrap 127.0.0.1:1 --client-config {}",
]
RUN_EACH = """
import sys
from tierd.cli.main import run
for line in sys.argv[1:]:
    print(run(line.split()), file=sys.stderr)
"""
DEEP = {
    "arrays": "a = " + "[" * 5000 + "]" * 5000,
    "inline tables": "a = " + "{a = " * 5000 + "1" + "}" * 5000,
    "dotted key": "a." * 500_000 + "a = 1",
    "quoted key": "[" + '"a".' * 500_000 + "a]",
    "both": "a = [" + ("{" + "a." * 30 + "a = ") * 30 + "1" + "}" * 30 + "]",
    "many tables": "".join(f"a{number}." + "a." * 30 + "a=1\n" for number in range(50_000)),
    "long number": "num.partitions = " + "9" * 5000,
    "long hexadecimal number": "num.partitions = 0x" + "f" * 5000,
    "unclosed strings": '"\\' * 1_000_000,
}


def run_capped(directory: Path, commands: list[str]) -> list[tuple[str, str]]:
    """Run each command under the memory cap, and return its exit code and its one line of error output."""
    done = subprocess.run(
        [sys.executable, "-c", RUN_EACH, *commands],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (MEMORY_CAP_BYTES, MEMORY_CAP_BYTES)),
    )
    lines = done.stderr.splitlines()
    assert len(lines) == 2 * len(commands), done.stderr
    return list(zip(lines[1::2], lines[::2], strict=True))


@pytest.mark.slow
def test_unusable_files_are_refused_in_one_line_under_a_memory_cap(tmp_path):
    (tmp_path / "huge").touch()
    os.truncate(tmp_path / "huge", 3 * 1024**3)
    (tmp_path / "folder").mkdir()
    reasons = {
        "huge": "larger than the limit",
        "/dev/zero": "larger than the limit",
        "folder": "direct",
    }
    cases = [(command.format(file), file) for command in COMMANDS for file in reasons]
    cases.append((CHECK + "remote.url=s3://bucket/ --set remote.s3.ca.bundle=huge", "huge"))
    for (command, file), (code, line) in zip(cases, run_capped(tmp_path, [case[0] for case in cases]), strict=True):
        assert (code, file in line, reasons[file] in line) == ("2", True, True), (command, line)


@pytest.mark.slow
def test_nested_files_are_refused_in_one_line_under_a_memory_cap(tmp_path):
    for number, text in enumerate(DEEP.values()):
        (tmp_path / f"{number}.toml").write_text(text)
    (tmp_path / "jwks").write_text("[" * 100_000)
    commands = [*(f"config check -c {number}.toml" for number in range(len(DEEP))), COMMANDS[5].format("jwks")]
    for command, (code, line) in zip(commands, run_capped(tmp_path, commands), strict=True):
        assert (code, command.replace("=", " ").split()[-1] in line, len(line) < 400) == ("2", True, True), line


def test_brackets_and_dots_in_strings_and_comments_do_not_count(tmp_path):
    noise = "[{." * 40
    file = tmp_path / "t.toml"
    file.write_text(f"# {noise}\ndata = 'd'\n[remote.s3]\nprofile = \"\\\"{noise}\"\nsession.token = '''\n{noise}'''")
    assert load(CommandLineOptions(config=file)).remote.s3.profile == f'"{noise}'


def test_reading_stops_after_a_hundred_problems(tmp_path):
    (tmp_path / "t.toml").write_text("".join(f"key{number} = 1\n" for number in range(5000)))
    problems = load_report(CommandLineOptions(config=tmp_path / "t.toml")).problems
    assert (len(problems), str(problems[-1])) == (101, "settings: stopped after 100 problems")


@pytest.mark.parametrize(
    "text",
    [f"data = {[str(n) for n in range(1001)]}", "".join(f"listeners.L{n}.address = ':0'\n" for n in range(1001))],
    ids=["paths", "listeners"],
)
def test_long_lists_are_refused(tmp_path, text):
    (tmp_path / "t.toml").write_text(text)
    (problem,) = load_report(CommandLineOptions(config=tmp_path / "t.toml")).problems
    assert problem.reason == "1001 entries are more than the limit of 1000"


def test_properties_with_many_continuation_lines():
    assert parse_properties("a=" + "b\\\n" * 200_000 + "c") == {"a": "b" * 200_000 + "c"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_byte_order_marks_and_crlf(tmp_path, encoding):
    (tmp_path / "t.toml").write_text('mode = "watch"\r\nwatch.kafka.config = "k"\r\nremote.url = "file:b"', encoding)
    (tmp_path / "k").write_text("node.id=7\r\nlog.dirs=/kafka\r\n")
    settings = load(CommandLineOptions(config=tmp_path / "t.toml"))
    assert (settings.node_id, settings.watch.log_dirs) == (7, (Path("/kafka"),))


def test_other_encoding_is_refused_with_its_remedy(tmp_path):
    (tmp_path / "t.toml").write_text('data = "d"', "utf-16")
    (problem,) = load_report(CommandLineOptions(config=tmp_path / "t.toml")).problems
    assert str(problem).endswith("save the file as UTF-8")
    (tmp_path / "client").write_text("sasl.password=h\xfcsh", "latin-1")
    with pytest.raises(UsageError, match=r"client.*byte 15 is not UTF-8; save the file as UTF-8$"):
        load_connection_properties(tmp_path / "client", {})


@pytest.mark.parametrize("line", ["retention.ms = 7d", "password = 1hush\r\n", "hush==", "data = \u201chush\u201d"])
def test_syntax_error_names_the_file_and_the_line_but_not_the_value(tmp_path, line):
    (tmp_path / "t.toml").write_text(f"[defaults]\n{line}\n")
    (problem,) = load_report(CommandLineOptions(config=tmp_path / "t.toml"), need_data=True).problems
    assert re.search(r"t\.toml: invalid TOML: .*at line 2", str(problem))
    assert "hush" not in str(problem)


def test_pipe_with_a_slow_writer_is_read_once():
    reader, writer = os.pipe()
    timer = threading.Timer(0.05, lambda: (os.write(writer, b'data = "/d"'), os.close(writer)))
    timer.start()
    options = CommandLineOptions(config=Path(f"/dev/fd/{reader}"))
    assert load(options).data_dirs == (Path("/d"),)
    timer.join()
    assert "can be read only once" in str(load_report(options).problems[0])
    os.close(reader)


def test_named_pipe_waits_for_a_late_writer(tmp_path):
    os.mkfifo(fifo := tmp_path / "fifo")
    writer = threading.Timer(1.2, fifo.write_text, ['data = "/d"'])
    writer.daemon = True
    writer.start()
    assert load(CommandLineOptions(config=fifo)).data_dirs == (Path("/d"),)


def test_tls_key_may_be_a_pipe(tmp_path):
    signed = CertificateAuthority(tmp_path).sign("server")
    reader, writer = os.pipe()
    os.write(writer, signed.key.read_bytes())
    os.close(writer)
    make_context(Tls(certificate=signed.certificate, key=Path(f"/dev/fd/{reader}")))
    os.close(reader)
