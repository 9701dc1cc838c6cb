"""Writes the fixture `own`."""

import copy

from confluent_kafka import admin

from compat.installation import (
    PASSWORD,
    USER,
    read_records,
)
from compat.writers.configuration import OWN, TRANSFORMED, install
from compat.writers.workload import Workload, accept_gap, wait_for, write_round

READ_PLAIN = admin.AclBinding(
    admin.ResourceType.TOPIC,
    "plain",
    admin.ResourcePatternType.LITERAL,
    f"User:{USER}",
    "*",
    admin.AclOperation.READ,
    admin.AclPermissionType.ALLOW,
)


def _write_and_erase(installation, workload):
    """Erase the archived offsets 0 to 9 of a new topic, and write ten more records."""
    workload.create("erased", {"max.message.bytes": "2000000"})
    workload.write("erased", 10)
    installation.json("copy", "--wait", "--roll")
    installation.json("erase", "erased", "--yes")
    workload.records["erased"] = []
    workload.write("erased", 10)


def write_own(checkout):
    """Plain and transformed segments in the bucket only, in both tiers and on disk only; a group, a user and an ACL."""
    installation = install("own", checkout, OWN)
    assert installation.run("users", "add", USER, *installation.config, stdin=PASSWORD).code == 0
    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in ("plain", "transactions", "gap", "no-max-timestamp"):
            workload.create(topic, {"max.message.bytes": "2000000"})
        workload.write_without_max_timestamp("no-max-timestamp")
        _write_and_erase(installation, workload)
        for _ in range(2):
            write_round(workload, ("plain", "gap"))
            installation.json("copy", "--wait", "--roll")
    with installation.serve(*TRANSFORMED) as daemon:
        workload = Workload(daemon.address, workload.records)
        write_round(workload, ("plain", "gap"))
        installation.json("copy", "--wait", "--roll")
        installation.json("evict")
        for path in (installation.root / "bucket").glob(f"gap-*/0/{10:020}-*"):
            path.unlink()
        installation.run("verify", "--heal", *installation.config, *(f"--set={one}" for one in TRANSFORMED))
        accept_gap(installation, workload)
        write_round(workload, ("plain",))
        workload.write_without_max_timestamp("no-max-timestamp")
        workload.commit("plain", 25)
        wait_for(workload.admin.create_acls([READ_PLAIN]))
        installation.json("copy", "--wait", "--roll")
        archived = copy.deepcopy(workload.records)
        write_round(workload, ("plain",))
        assert read_records(daemon.address, workload.records) == workload.records
    return {"records": workload.records, "archived": archived}
