"""Synthetic Kafka log directories, and the records that tierd finds in them."""

import hashlib
import json
import shutil
import struct
from itertools import groupby, pairwise

from kit.builders import legacy
from kit.harnesses.cli import tierd
from tierd.base.ids import Uuid
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.records import Record, iter_records

CLUSTER_ID = "dGVzdC1jbHVzdGVyLTAwMQ"


def value(offset, content="v"):
    return f"{content}{offset}".encode()


def expected(offsets, content="v"):
    return [(offset, value(offset, content)) for offset in offsets]


def v2(offsets, content="v", **fields):
    return encode_batch([Record(n, legacy.T0_MS + 1000 * n, b"k", value(n, content)) for n in offsets], **fields)


def v1_gzip(offsets):
    return legacy.message_set(1, legacy.GZIP, legacy.numbered(offsets))


def v0(offsets):
    return legacy.message_set(0, legacy.NONE, legacy.numbered(offsets, 0))


def write_segment(directory, base, offsets, encode=v2, *, mark="", per_batch=1):
    """Write a segment whose batches start at multiples of *per_batch*, with an index entry for every third batch."""
    log, index, offsets = b"", b"", list(offsets)
    for number, (_, group) in enumerate(groupby(offsets, lambda offset: offset // per_batch)):
        batch = list(group)
        if number % 3 == 2 and encode is not v0:
            index += struct.pack(">ii", batch[-1] - base, len(log))
        log += encode(batch)
    timed = offsets and encode is not v0
    times = struct.pack(">qi", legacy.T0_MS + 1000 * offsets[-1], offsets[-1] - base) if timed else b""
    for suffix, raw in ((".log", log), (".index", index), (".timeindex", times)):
        (directory / f"{base:020}{suffix}{mark}").write_bytes(raw)
    return directory / f"{base:020}.log{mark}"


def write_partition(log_dir, name, bounds, encode=v2, *, with_id=True, per_batch=1):
    """Create or replace a partition with one segment for each pair of *bounds*. The last one is active."""
    directory = log_dir / name
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    for base, stop in pairwise(bounds):
        write_segment(directory, base, range(base, stop), encode, per_batch=per_batch)
    if encode not in (v0, v1_gzip):
        (directory / "leader-epoch-checkpoint").write_text(f"0\n1\n0 {bounds[0]}\n")
    if with_id:
        topic_id = Uuid(hashlib.sha256(name.rpartition("-")[0].encode()).digest()[:16])
        (directory / "partition.metadata").write_text(f"version: 0\ntopic_id: {topic_id}")
    (log_dir / "meta.properties").write_text(f"version=0\nbroker.id=1\ncluster.id={CLUSTER_ID}\n")
    (log_dir / ".kafka_cleanshutdown").touch()
    return directory


def rename_segment(directory, base, old="", new="", suffixes=(".log", ".index", ".timeindex")):
    for suffix in suffixes:
        (directory / f"{base:020}{suffix}{old}").rename(directory / f"{base:020}{suffix}{new}")


def remove_segment(directory, base):
    for path in directory.glob(f"{base:020}.*"):
        path.unlink()


def records_in(raw):
    """(offset, value) of every data record in a sequence of batches."""
    return [
        (record.offset, bytes(record.value))
        for position, header in iter_batches(raw)
        if not header.control
        for record in iter_records(raw[position : position + header.size_bytes], header)
    ]


class ImportHarness:
    """A source directory, a directory bucket and an import state directory."""

    def __init__(self, capsys, root):
        self.capsys, self.root = capsys, root
        self.source, self.bucket, self.state = root / "kafka", root / "bucket", root / "state"
        self.remote = f"file:{self.bucket}"

    def run(self, *options):
        """The exit code and JSON output of `tierd import`."""
        words = ("import", "--from", self.source, "--remote", self.remote, "--state", self.state, "--json", *options)
        ended = tierd(self.capsys, *words)
        assert ended.out, ended.err
        return ended.code, json.loads(ended.out)

    def verify(self, *options):
        return tierd(self.capsys, "verify", "--deep", "--remote", self.remote, *options)

    def restored(self, *options):
        """The records that `tierd restore` returns, by partition directory."""
        target = self.root / "restored"
        shutil.rmtree(target, ignore_errors=True)
        ended = tierd(self.capsys, "restore", "--remote", self.remote, "--to", target, *options)
        assert ended.code == 0, ended.out + ended.err
        return {
            directory.name: records_in(b"".join(path.read_bytes() for path in sorted(directory.glob("*.log"))))
            for directory in target.iterdir()
            if directory.is_dir()
        }
