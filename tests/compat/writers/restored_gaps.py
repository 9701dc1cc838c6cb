"""Writes the fixture `restored-gaps`: logs that were restored from an archive with transactions open at a gap."""

import shutil

from compat.writers.configuration import OWN, install
from kit.builders.lossy_archive import LOGS, Case, upload_and_damage, write_logs
from kit.servers.daemon import running

_CASES = [Case("middle", "accepted"), Case("last", "accepted"), Case("part", "accepted")]


def write_restored_gaps(name, checkout):
    """No broker has opened `unopened/data`. The release has served `data`, and has uploaded it to a new bucket."""
    installation = install(name, checkout, OWN + '"retention.ms" = -1\n')
    source = installation.root / "source"
    url = f"file:{source / 'bucket'}"
    write_logs(source, _CASES)
    with running(source / "data", url, env=installation.env) as daemon:
        upload_and_damage(daemon, source / "bucket", _CASES)
        assert daemon.stop() == 0
    for home in (installation.root, installation.root / "unopened"):
        ended = installation.run("restore", "--remote", url, "--to", home / "data", "--state", home / "state")
        assert ended.code == 0, ended
    shutil.rmtree(source)
    with installation.serve():
        installation.json("copy", "--wait", "--roll")
    return {str(case): [case.list_readable(log) for log in LOGS] for case in _CASES}
