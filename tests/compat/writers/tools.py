"""Writes the fixture `tools`."""

import shutil

from compat.installation import (
    EXPORT_JSONL,
    EXPORT_PARQUET,
    IMPORT,
    INDEX,
    REPLAY,
    RESTORE,
    VERIFY,
    corrupted,
)
from compat.writers.configuration import OWN, TRANSFORMED, install
from compat.writers.workload import Workload


def write_tools(checkout):
    """What commands store in order to be continued. The last ten records are archived after their last run."""
    installation = install("tools", checkout, OWN)
    progress, run = installation.root / "progress", installation.run_checked
    (progress / "parquet").mkdir(parents=True)
    (progress / "ends.json").write_text('{"partitions": [{"topic": "keyed", "partition": 0, "offset": 40}]}')

    def archive(workload):
        workload.write("keyed", 10)
        workload.commit("keyed", len(workload.records["keyed"]) - 5)
        installation.json("copy", "--wait", "--roll")

    with installation.serve() as daemon:
        workload = Workload(daemon.address)
        for topic in ("keyed", "copy"):
            workload.create(topic, {})
        for _ in range(2):
            archive(workload)
            run(REPLAY, daemon.address)
    with installation.serve(*TRANSFORMED) as daemon:
        workload = Workload(daemon.address, workload.records)
        for _ in range(3):  # the second one writes a summary
            archive(workload)
            run(REPLAY, daemon.address)
        for command in (INDEX, EXPORT_JSONL, EXPORT_PARQUET):
            run(command)
        archive(workload)
    run(f"{VERIFY} --budget-requests 20", code=3)
    (segment,) = (installation.root / "bucket").glob(f"keyed-*/0/{10:020}-*.log")
    with corrupted([segment]):
        run(RESTORE, code=1)
    shutil.copytree(installation.root / "data" / "keyed-0", progress / "logs" / "keyed-0")
    (progress / "logs" / "keyed-0" / "partition.metadata").unlink()
    run(IMPORT)
    return {"records": workload.records["keyed"]}
