"""The command that restores displaced records."""

import shlex
from pathlib import Path

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.status.problems import OpenNotice, Problem


def load_remote(url, *sets):
    return load(CommandLineOptions(remote=url, sets=sets, state=Path("/nowhere/state"), is_standalone=True)).remote


def test_restore_command_has_the_endpoint_and_the_keys_of_the_daemon(tmp_path):
    url = "s3://archive/kafka/"
    keys = [tmp_path / "old key.pem", tmp_path / "new.pem"]
    for key in keys:
        key.touch()
    remote = load_remote(
        url, "remote.s3.endpoint=http://127.0.0.1:9000", f"remote.encryption.key.files={keys[0]},{keys[1]}"
    )
    notice = OpenNotice(
        topic="t",
        topic_id="a",
        partition=0,
        notice_id="b",
        start=0,
        stop=3,
        kept_as="t.displaced-1",
        kept_to=3,
        url=url,
    )
    words = shlex.split(Problem.of_notice(notice, remote).command)
    sets = [words[at + 1] for at, word in enumerate(words) if word == "--set"]
    assert words[:4] == ["tierd", "restore", "--remote", url]
    assert load_remote(url, *sets) == remote != load_remote(url)
