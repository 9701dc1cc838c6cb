"""Runs one case on a prepared installation: the mishap, the daemon's ordinary work, a restart, and the verdict."""

from mishaps import table
from mishaps.damage import Alter, RollBack, Truncate, Unmount
from mishaps.judge import Judge
from simulation.kernel import Violation, kernel
from simulation.snapshots import Snapshot

_DOWNTIME_S = 60
"""Longer than the retention of the topic `expiring`."""


class Procedure:
    def __init__(self, installation, case):
        self._installation = installation
        self._node = installation.node
        self._case = case
        self._mishap_us = None
        self._judge = Judge(installation, self._leaves_no_trace, self._has_other_copy)
        self._path = None
        self._remedies = []

    def run(self):
        """Return the result's fields. Raise Violation if the daemon cannot be started."""
        installation, case, judge = self._installation, self._case, self._judge
        kernel.skip(_DOWNTIME_S)
        if case.target.after is not None:
            getattr(self, f"_{case.target.after}")()
        if case.is_running:
            self._run_until_mishap()
        self._apply_damage()
        if not self._node.is_running:
            self._start(may_be_refused=isinstance(case.damage, Unmount))
        if self._node.is_running:
            self._work()
        if self._node.is_running and case.time == table.RUNNING:
            judge.check_served_records()
        self._node.stop()
        if isinstance(case.damage, Unmount):
            installation.move_back()
        self._start(*case.flags_of_restart(installation, self._path))
        refused = installation.write()
        self._work()
        judge.check_everything(refused)
        if case.damage is None:
            self._check_control()
        return {
            "faults": judge.faults + list_unknown_files(self._list_files()),
            "reports": str(judge.reports),
            "health": judge.status and judge.status["health"],
            "untraced": len(judge.untraced),
            "remedies": self._remedies,
        }

    def _run_until_mishap(self):
        installation = self._installation
        installation.require_start()
        installation.write()
        installation.fill_cache()
        installation.wait_for_maintenance()
        installation.note_copies()
        if self._case.kills_daemon:
            state = Snapshot(self._node.state)
            self._node.crash()
            state.restore()  # the simulation closes a killed process's databases, which removes their WAL files

    def _apply_damage(self):
        case = self._case
        self._mishap_us = kernel.now_us
        if case.damage is None:
            return
        self._path = self._find_target()
        kernel.record("", f"{case.damage.name}: {self._path}")
        case.damage.apply(self._installation, self._path)

    def _find_target(self):
        """Return the last match. One that was deleted since a snapshot can only be rolled back."""
        installation, pattern = self._installation, self._case.target.pattern
        found = [path.relative_to(installation.root) for path in installation.root.glob(pattern)]
        for snapshot in installation.snapshots.values() if isinstance(self._case.damage, RollBack) else ():
            found = found or [name for name in (*snapshot.files, *snapshot.directories) if table.matches(pattern, name)]
        if not found:
            raise Violation(f"the installation has no file that matches {pattern}")
        return installation.root / max(found)

    def _start(self, *flags, may_be_refused=False):
        """Start the daemon. If it refuses, the operator applies the remedy that the table allows."""
        installation = self._installation
        if installation.start(*flags) or may_be_refused:
            return
        refusal = self._node.daemon.err
        if self._case.remedy is None:
            raise Violation(f"the daemon does not start: {refusal}")
        self._remedies.append(refusal)
        if not installation.start(*self._case.remedy(installation, self._path)):
            raise Violation(f"the daemon does not start after the remedy: {self._node.daemon.err} Before it: {refusal}")

    def _work(self):
        """Write, upload, evict and apply retention. The first time, also create a topic. Any of it may fail."""
        installation, node = self._installation, self._node
        if "newest" not in installation.ledger.topics:
            installation.create_topic("newest")
            installation.write()
        node.command("resume", timeout_s=5)
        node.command("copy", "--roll", "--wait", "--timeout", "3s", timeout_s=5)
        node.command("evict", timeout_s=5)
        installation.wait_for_maintenance()

    def _check_control(self):
        """Without a mishap, there is no alarm, and the work has really evicted and expired records."""
        self._judge.check_no_alarm()
        rows = {row["topic"]: row for row in self._judge.status["partitions"]}
        if rows["orders"]["local_start"] != rows["orders"]["log_end"] or not rows["expiring"]["log_start"]:
            raise Violation(f"records were not evicted or have not expired: {rows}")

    def _leaves_no_trace(self, record):
        no_trace = self._case.no_trace
        if no_trace is None or record.acknowledged_us > self._mishap_us:
            return False
        since_us = self._installation.snapshot_times_us.get(getattr(self._case.damage, "snapshot", None), 0)
        return record.acknowledged_us > since_us and no_trace.covers(record)

    def _has_other_copy(self, record):
        if self._case.target.pattern.startswith("bucket"):
            return record.is_local
        if self._case.target.after is not None:
            return False
        return record.is_uploaded or record.is_in_source

    def _list_files(self):
        root = self._installation.root
        return [path.relative_to(root) for path in root.rglob("*") if not path.is_dir()]

    # --- what `Target.after` names ------------------------------------------------------------------------------------
    def _lose_batches(self):
        """Let the daemon record a gap and quarantine the bytes, without uploading anything."""
        installation = self._installation
        Alter().apply(installation, max(installation.root.glob("host/data?/orders-0/*042.log")))
        installation.require_start()
        installation.wait_for_maintenance()
        self._node.stop()

    def _resume_uploads(self):
        """Otherwise, the WAL lacks the last records."""
        installation = self._installation
        installation.require_start()
        installation.require("resume")
        installation.write()
        installation.wait_for_maintenance()
        installation.note_copies()
        self._node.stop()

    def _break_catalog(self):
        Truncate().apply(self._installation, self._node.state / "catalog.sqlite")
        self._installation.require_start()
        self._node.stop()

    def _verify_on_schedule(self):
        self._node.settings["remote.verify.window"] = "00:00-23:00"
        self._installation.require_start()
        while not (self._node.state / "verify-by-clock.json").exists():
            kernel.sleep(1)
        self._node.stop()

    def _interrupt_erasure(self):
        installation = self._installation
        installation.require_start()
        for record in installation.ledger.of("later", 0):
            record.may_be_removed = True
        erase = kernel.spawn(lambda: self._node.command("erase", "later", "--yes", timeout_s=5))
        while not (self._node.state / "erasures.json").exists() and not erase.is_done:
            kernel.sleep(1e-5)
        self._node.crash()
        erase.join()


def list_unknown_files(names):
    unknown = sorted({str(name) for name in names if not table.has_row(name)})
    return [f"no row of tests/mishaps/table.py matches {', '.join(unknown[:10])}"] if unknown else []
