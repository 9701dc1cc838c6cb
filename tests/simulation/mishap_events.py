"""The mishaps of a single host that own and mirror mode share: lost files, rollbacks and a wrong clock."""

import json
from abc import ABC, abstractmethod
from contextlib import contextmanager
from pathlib import Path

from simulation import snapshots
from simulation.head_pages import list_entries
from simulation.kernel import Violation, kernel

_HOUR_S = 3_600
_CLOCK_JUMPS_S = (2 * _HOUR_S, 40 * 24 * _HOUR_S, 365 * 24 * _HOUR_S, -2 * _HOUR_S, -40 * 24 * _HOUR_S)
RETENTION_MS = 30 * 24 * _HOUR_S * 1000
"""No seed lasts this long, so only a wrong clock can make records expire by it."""
_MANIFEST = ".rsm-manifest"
_EVICTION_ATTEMPTS = 15
_DAMAGED_MANIFEST = "the damage to its manifest"
_FIELD, _DAMAGED_FIELD = b'"chunkIndex"', b'"chunkIndey"'


class MishapEvents(ABC):
    """A mixin of `Hosts`. A supervisor restarts the daemon unless its node `is_down`."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._snapshots = []
        self._topic_files = {}
        """The first version of each that was seen."""

    @abstractmethod
    def note_local_loss(self, node, paths):
        """Called before files or directories of a stopped host are lost."""

    @abstractmethod
    def note_damaged_segment(self, key):
        """Return the entries of a `.log` object that readers of the bucket can no longer read."""

    @contextmanager
    def stopped(self, node, *, is_clean=None):
        """Keep the daemon down."""
        node.is_down = True
        if self.rng.random() < 0.5 if is_clean is None else is_clean:
            node.stop()
        node.crash()
        yield
        node.is_down = False

    def take_snapshot(self, node):
        kernel.record(node.name, f"snapshot {len(self._snapshots)} is taken")
        self._snapshots.append(snapshots.Snapshot(node.data.parent))
        for key in self.bucket.keys(".json"):
            if key.startswith("tierd/topics/"):
                self._topic_files.setdefault(key, self.bucket.store.get(key))

    def discard_snapshots(self):
        self._snapshots.clear()

    def remove_partition(self, node):
        with self.stopped(node):
            if directories := _list_partitions(node):
                self._remove(node, [self.rng.choice(directories)])

    def remove_segment(self, node):
        """Remove a closed segment's `.log`, or all of its files."""
        with self.stopped(node):
            closed = [path for directory in _list_partitions(node) for path in sorted(directory.glob("*.log"))[:-1]]
            if closed:
                log = self.rng.choice(closed)
                self._remove(node, self.rng.choice([[log], sorted(log.parent.glob(f"{log.stem}.*"))]))

    def _remove(self, node, paths):
        self.note_local_loss(node, paths)
        for path in paths:
            kernel.record(node.name, f"the {'directory' if path.is_dir() else 'file'} {path} is lost")
            snapshots.remove(path)

    def unmount(self, node):
        """Open files keep working. The disk later hides whatever was written to the mount point."""
        directory = self.rng.choice(node.data_dirs)
        kernel.record(node.name, f"{directory} is unmounted")
        node.unmounted[directory] = directory.rename(directory.parent.with_name("unmounted"))
        directory.mkdir()
        self.use_while_unmounted(node)
        with self.stopped(node):
            snapshots.remove(directory)
            node.unmounted.pop(directory).rename(directory)
            kernel.record(node.name, f"{directory} is mounted")

    def use_while_unmounted(self, node):
        kernel.sleep(self.rng.uniform(1, 15))

    def roll_back_state(self, node):
        with self.stopped(node):
            self.restore_snapshot(node, Path(node.state.name))

    def restore_snapshot(self, node, name=Path()):
        number = self.rng.randrange(len(self._snapshots))
        kernel.record(node.name, f"its {name.name or 'host'} is rolled back to snapshot {number}")
        self._snapshots[number].restore(name)

    def damage_manifest(self, node, *, must_be_local=False):
        """The daemon is stopped meanwhile, so that no eviction is in progress that has already checked the object."""
        store = self.bucket.store
        with self.stopped(node):
            self.bucket.drain()
            objects = self.bucket.keys()
            stems = [key.removesuffix(_MANIFEST) for key in objects if key.endswith(_MANIFEST)]
            stems = [stem for stem in stems if f"{stem}.log" in objects]
            stems = [stem for stem in stems if self._is_local(node, stem) or not must_be_local]
            if not stems:
                return
            stem = self.rng.choice(stems)
            key, was_local = stem + _MANIFEST, self._is_local(node, stem)
            kernel.record("", f"{key} is damaged")
            entries = self.note_damaged_segment(f"{stem}.log")
            for entry in entries:
                entry.damaged_by = entry.damaged_by or _DAMAGED_MANIFEST
            self.ledger.damaged_objects.add(key)
            store.keep(key, store.get(key).replace(_FIELD, _DAMAGED_FIELD), store.head(key).metadata)
        if was_local:
            self._require_repair(node, stem, entries)

    def _is_local(self, node, stem):
        folder, partition, name = stem.split("/")
        paths = (directory / f"{folder[:-23]}-{partition}" / f"{name[:20]}.log" for directory in node.data_dirs)
        return any(path.exists() and path.read_bytes() == self.bucket.read_log(f"{stem}.log") for path in paths)

    def _is_quarantined(self, node, stem):
        copies = (node.state / "set-aside").glob("*/*.log.*")
        return any(path.read_bytes() == self.bucket.read_log(f"{stem}.log") for path in copies)

    def _is_preferred(self, stem):
        """Return whether a damaged manifest is still there and listed, so that readers choose it over a new copy."""
        store, (folder, partition, name) = self.bucket.store, stem.split("/")
        if stem + _MANIFEST not in self.bucket.keys(_MANIFEST) or _FIELD in store.get(stem + _MANIFEST):
            return False
        key = f"tierd/partitions/{folder}/{partition}.json"
        entries = list_entries(store, json.loads(store.get(key))) if key in self.bucket.keys(".json") else ()
        return any(entry["segment_id"] == name[21:] for entry in entries)

    def _require_repair(self, node, stem, entries):
        """Evict until readers get an intact manifest of the segment. Its local copy must stay until then."""
        for _ in range(_EVICTION_ATTEMPTS):
            kernel.sleep(3)
            node.command("evict", timeout_s=30)
            manifests = [info.key for info in self.bucket.store.list(stem[:-22]) if info.key.endswith(_MANIFEST)]
            if any(_FIELD in self.bucket.store.get(key) for key in manifests) and not self._is_preferred(stem):
                for entry in (entry for entry in entries if entry.damaged_by == _DAMAGED_MANIFEST):
                    entry.damaged_by = None
                return
            if all(map(self.ledger.is_removable_on_request, entries)) or f"{stem}.log" not in self.bucket.keys(".log"):
                return
            if self._is_quarantined(node, stem):  # its topic is retired, so no daemon uploads it again
                return
            if not self._is_local(node, stem):
                raise Violation(f"7: {stem} was evicted although its manifest is damaged")

    def put_back_topic_file(self, node):
        store = self.bucket.store
        with self.stopped(node):
            self.bucket.drain()
            if keys := [key for key, raw in self._topic_files.items() if store.get(key) != raw]:
                key = self.rng.choice(keys)
                kernel.record("", f"an older {key} is put back")
                store.keep(key, self._topic_files[key], store.head(key).metadata)

    def jump_clock(self, node, jump_s=None):
        """The clock is wrong for a while. It jumps, and is corrected, while the daemon runs or between two runs."""
        for offset_s in (jump_s or self.rng.choice(_CLOCK_JUMPS_S), 0):
            if self.rng.random() < 0.5:
                kernel.set_clock(node.name, offset_s)
            else:
                with self.stopped(node):
                    kernel.set_clock(node.name, offset_s)
            kernel.sleep(self.rng.uniform(3, 25) if offset_s else 0)


def _list_partitions(node):
    return [path for directory in node.data_dirs for path in sorted(directory.glob("*-[0-9]"))]
