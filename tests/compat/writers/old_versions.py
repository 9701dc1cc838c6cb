"""Writes the fixture `old-versions`: a purge record, and the progress of commands with --as-of. Needs MinIO."""

from compat.versioned_bucket import EXPORT, REPLAY, RESTORE, VersionedInstallation
from compat.writers.configuration import OWN, install
from compat.writers.interruption import run_until_killed
from compat.writers.workload import DAY_MS, Workload, mark_time
from kit.servers import minio

_BACKDATE_MS = 2 * DAY_MS
"""More than the age guard, within which nothing is purged."""


def _archive_rounds(installation, workload):
    for _ in range(3):
        for topic in workload.records:
            workload.write(topic, 10)
        installation.json("copy", "--wait", "--roll")


def write_old_versions(name, checkout):
    """Another client has deleted a segment after `as_of_ms`. A purge has kept that time, and removed later versions.

    Without the purge record, a search of the remaining versions would therefore find other damage.
    An export and a replay of that time are complete, and a restore was killed.
    """
    config = OWN.replace("file:bucket", VersionedInstallation.url)
    installation = VersionedInstallation(install(name, checkout, config).root, checkout)
    with minio.running() as server:
        with installation.connect(server) as bucket:
            with installation.serve() as daemon:
                workload = Workload(daemon.address)
                workload.create("plain", {})
                _archive_rounds(installation, workload)
                intact, as_of_ms = workload.snapshot(), mark_time() - _BACKDATE_MS
                deleted_key = min(item["Key"] for item in bucket.list_versions() if item["Key"].endswith(".log"))
                bucket.delete(deleted_key)
                mark_time()
                workload.create("later", {})
                _archive_rounds(installation, workload)
            bucket.save()
        with installation.connect(server) as bucket:
            bucket.load(_BACKDATE_MS)
            with installation.serve():
                purge = installation.json("sweep", "--purge-versions")
            assert purge["deleted"], purge
            assert [damage["key"] for damage in purge["damage"]] == [deleted_key], purge
            with installation.broker("target") as target:
                for command in (EXPORT, REPLAY):
                    installation.run_checked(f"{command} --as-of {as_of_ms}", target.address)
            run_until_killed(installation, f"{RESTORE} --as-of {as_of_ms}", r"^replace .*/restored/plain-0$")
            bucket.save()
    return {"intact": intact, "as_of_ms": as_of_ms, "damage": purge["damage"]}
