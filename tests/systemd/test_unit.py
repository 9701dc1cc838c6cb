"""The systemd unit, as systemd itself reads it."""

import configparser
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.cli import tierd
from tierd.cli.commands.init.unit import packaged_units, render_unit

UNITS = Path(__file__).resolve().parents[2] / "systemd"
UNIT = UNITS / "tierd.service"


def verify(unit: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        if os.environ.get("CI") == "true":
            pytest.fail("needs systemd-analyze")
        pytest.skip("needs systemd-analyze")
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def settings_of(text: str, *names: str) -> list[str]:
    return [line for line in text.splitlines() if line.startswith(names)]


@pytest.mark.parametrize("name", ["tierd.service", "tierd-watch.service", "tierd-verify.service"])
def test_systemd_analyze_accepts_the_unit(tmp_path: Path, name: str) -> None:
    unit = tmp_path / name
    # the program must exist where it is checked
    unit.write_text((UNITS / name).read_text().replace("/usr/bin/tierd", sys.executable))
    verify(unit)


@pytest.mark.parametrize("mode", ["own", "watch"])
def test_systemd_analyze_accepts_the_generated_unit(tmp_path, capsys, monkeypatch, mode) -> None:
    root = tmp_path / "a b%n$HOME[1]"
    root.mkdir()
    (root / "tierd").touch(0o755)
    monkeypatch.setattr(sys, "argv", [str(root / "tierd")])
    watch = ("--node-id", "1", "--bootstrap", "127.0.0.1:1") if mode == "watch" else ()
    places = ("--dir", root / "etc", "--data", root / "data", "--remote", f"file:{root / 'bucket'}")
    assert tierd(capsys, "init", "--mode", mode, *places, *watch).code == 0
    (unit,) = (root / "etc").glob("*.service")
    verify(Path(shutil.copy(unit, tmp_path)))


def test_unit_requires_the_mounts_of_its_paths_and_only_waits_for_one_of_several(tmp_path, capsys) -> None:
    def dependencies(*options: str) -> list[str]:
        result = tierd(capsys, "init", "--dry-run", "--dir", tmp_path, "--remote", "file:/nfs/a b", *options)
        assert result.code == 0, result.err
        return settings_of(result.out, "RequiresMountsFor=", "After=")

    required = {'RequiresMountsFor="/nfs/a b"', "RequiresMountsFor=/ssd/state"}
    assert {*required, "RequiresMountsFor=/mnt/a"} <= set(dependencies("--data", "/mnt/a", "--state", "/ssd/state"))
    for mode in ((), ("--mode", "watch", "--node-id", "1", "--bootstrap", "127.0.0.1:1")):
        found = dependencies(*mode, "--data", "/mnt/a/log", "--data", "/mnt/disk-2/log", "--state", "/ssd/state")
        assert {*required, "After=mnt.mount", "After=mnt-a-log.mount", r"After=mnt-disk\x2d2.mount"} <= set(found)
        assert not [line for line in found if line.startswith("RequiresMountsFor=/mnt")]


def test_hidden_paths_are_bound_and_others_are_made_writable() -> None:
    unit = replace(
        packaged_units()[0],
        readable=[Path("/root/venv"), Path("/root/venv/bin"), Path("/opt/python"), Path("/tmp/data/key")],
        writable=[Path("/tmp/data"), Path("/srv/bucket"), Path("/var/lib/tierd/state")],
    )
    assert settings_of(render_unit(unit), "ProtectHome", "Bind", "ReadWrite") == [
        "ProtectHome=tmpfs",
        "BindReadOnlyPaths=/root/venv",
        "ReadWritePaths=/srv/bucket",
        "BindPaths=/tmp/data",
    ]


@pytest.mark.parametrize(
    ("parent", "expected"),
    [
        ("/srv/kafka", ["ProtectHome=yes"]),
        ("/home/kafka", ["ProtectHome=tmpfs", "BindPaths=/home/kafka"]),
        ("/usr/local/kafka", ["ProtectHome=yes", "ReadWritePaths=/usr/local/kafka"]),
        ("/root", ["ProtectHome=no"]),
    ],
)
def test_logs_and_pins_stay_on_one_mount(parent: str, expected: list[str]) -> None:
    unit = replace(packaged_units()[1], writable=[Path(parent, name) for name in ("logs", "logs.tierd-pins", ".")])
    assert settings_of(render_unit(unit), "ProtectHome", "Bind", "ReadWrite") == expected


def test_unit_matches_the_daemons_notify_protocol_and_exit_codes() -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(UNIT.read_text())
    service = unit["Service"]
    assert service["Type"] == "notify"
    assert service["ExecStart"].endswith("tierd serve -c /etc/tierd/tierd.toml")
    assert service["RestartPreventExitStatus"].split() == ["2", "4"]
