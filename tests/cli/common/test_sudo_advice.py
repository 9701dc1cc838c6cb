"""A command that was run with sudo prints its variants with sudo."""

import os

import click
import pytest

from tierd.base.errors import WrongStartOptions
from tierd.cli.common.command_line import build_location_command, completing_serve_command, parse_running_command


@pytest.mark.parametrize(
    ("sudo_command", "uid", "start"),
    [
        ("", 0, "tierd "),
        ("/bin/bash", 0, "tierd "),
        ("/usr/bin/tierd serve", 0, "sudo tierd "),
        ("/usr/bin/tierd serve", 54321, "sudo -u '#54321' tierd "),
    ],
)
def test_printed_command_repeats_sudo(monkeypatch, sudo_command, uid, start):
    monkeypatch.setenv("SUDO_COMMAND", sudo_command)
    monkeypatch.setattr(os, "getresuid", lambda: (54321, 54321, uid))
    with click.Context(click.Command("serve"), obj=["serve"]) as context:
        assert str(parse_running_command()) == f"{start}serve"
        assert str(build_location_command("ls")) == f"{start}ls"
        with pytest.raises(WrongStartOptions) as caught, completing_serve_command(context):
            raise WrongStartOptions("if the host is lost", ["--recover"])
    assert f"run `{start}serve --recover`" in str(caught.value)
