"""The systemd unit, as systemd itself reads it."""

import configparser
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

UNITS = Path(__file__).resolve().parents[2] / "systemd"
UNIT = UNITS / "tierd.service"


@pytest.mark.parametrize("name", ["tierd.service", "tierd-watch.service"])
def test_systemd_analyze_accepts_the_unit(tmp_path: Path, name: str) -> None:
    if shutil.which("systemd-analyze") is None:
        if os.environ.get("CI") == "true":
            pytest.fail("needs systemd-analyze")
        pytest.skip("needs systemd-analyze")
    unit = tmp_path / name
    # the program must exist where it is checked
    unit.write_text((UNITS / name).read_text().replace("/usr/bin/tierd", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_unit_matches_the_daemons_notify_protocol_and_exit_codes() -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(UNIT.read_text())
    service = unit["Service"]
    assert service["Type"] == "notify"
    assert service["ExecStart"].endswith("tierd serve -c /etc/tierd/tierd.toml")
    assert service["RestartPreventExitStatus"].split() == ["2", "4"]
