"""Continues a frozen archive in own mode, through crashes and lost hosts, and reads what an application would find."""

import shutil

from simulation import readers
from simulation.applications import recovery
from simulation.kernel import Violation, kernel
from simulation.ledger import Ledger
from simulation.programs import Node
from simulation.reads.frozen_archive import FrozenArchive, parse_document, parse_lines
from simulation.reports import copy_everything

_TAKEOVER = ("--recover", "--take-over")
_SETTINGS = {"tierd.disk.reserve.bytes": 0, "defaults.segment.index.bytes": 4096}


def promote(archive, *, is_mirror):
    """The result has the cut that a restore would have. Each attempt but the last is killed after some write."""
    rng = archive.rng
    planned = archive.run("restore", "--dry-run", "--to", archive.bucket.root / "planned")
    if "consistent" not in parse_document(planned):
        return recovery.Recovery("the dry run before a promotion", planned)
    bucket = archive.bucket.snapshot()
    bucket.is_snapshot = False
    node = Node(f"promoted{next(kernel.ids)}", bucket.root, bucket, _SETTINGS)
    flags = *(["--promote"] if is_mirror else []), *_TAKEOVER
    for _ in range(rng.choice([0, 1, 2, 3])):
        if _interrupt(node, flags, writes=rng.randrange(1, 40)):
            break
        kernel.count("promotion at the cut: killed")
        if rng.random() < 0.3:
            shutil.rmtree(node.data.parent)
            node = Node(f"promoted{next(kernel.ids)}", bucket.root, bucket, _SETTINGS)
            flags = _TAKEOVER  # as the refusal of `--promote` advises
    else:
        node.start(*flags)
        if not node.wait_until_ready():
            raise Violation(f"3: the archive cannot be promoted: {node.daemon.err}")
    promoted = _archive_everything(node, archive)
    _require_all_records(archive, promoted)
    displaced = [topic.name for topic in promoted.topics if ".displaced-" in topic.name]
    result = recovery.restore(promoted, *(word for name in displaced for word in ("--exclude-topic", name)))
    result.name = f"a promotion at {kernel.format_time(1000 * archive.time_ms)}"
    if result.process.exit_code != 0:
        raise Violation(f"3: a restore after {result.name} exits with {result.process.exit_code}: {result.process.err}")
    result.process = planned
    return result


def _interrupt(node, flags, writes):
    """Crash the daemon after so many changes of the bucket, unless it has claimed that. Return whether it is ready."""
    owner_keys, changes = [], []

    def observe(operation, key):
        if operation in ("put", "delete"):
            changes.append(key)
            owner_keys.extend([key] * key.startswith("tierd/owner/"))
            if len(changes) == writes and len(owner_keys) <= 2:
                kernel.call_later(0, node.crash)

    node.bucket.observers.append(observe)
    node.start(*flags)
    is_ready = node.wait_until_ready()
    node.bucket.observers.remove(observe)
    if not is_ready and node.daemon.exit_code >= 0:
        raise Violation(f"3: the archive cannot be promoted: {node.daemon.err}")
    return is_ready


def _archive_everything(node, archive):
    kernel.sleep(2)
    code, result = copy_everything(node, "60s")
    problems = node.command("status")[1]["problems"]
    if code != 0 or problems:
        raise Violation(f"3: after a promotion, `copy` gives {result}, and the status has {problems}")
    node.stop()
    report = readers.verify(node.bucket)
    if report["verdict"] != readers.verify(archive.bucket)["verdict"] and not _has_only_late_uploads(report, archive):
        raise Violation(f"3: after a promotion, `verify` reports {report}")
    promoted = FrozenArchive(node.bucket, Ledger(), lambda name, _: name, archive.rng)
    promoted.time_ms = archive.time_ms
    return promoted


def _has_only_late_uploads(report, before):
    """A replaced leader's late segment is in no head. Once no leader can upload its records, `verify` must name it."""
    manifests = before.bucket.keys(".rsm-manifest")
    for row in report["partitions"]:
        for found in (found for found in row["ranges"] if found["verdict"] != "OK"):
            stem = f"{row['topic']}-{row['topic_id']}/{row['partition']}/{found['start']:020}-"
            readable = {(partition, record.offset) for partition, record in _read_all(before, row["topic"])}
            is_late = (
                any(key.startswith(stem) for key in manifests) and (row["partition"], found["start"]) not in readable
            )
            if found["verdict"] != "WARNING" or not is_late:
                return False
    return not (report["problems"] or report["warnings"] or report["unverified"])


def _require_all_records(before, after):
    """Each archived record keeps its partition and offset, either in its topic or in a displaced one."""
    for topic in before.topics:
        displaced = [other for other in after.topics if other.name.startswith(f"{topic.name}.displaced-")]
        kept = set().union(*(_read_all(after, other.name) for other in (topic, *displaced)))
        if lost := _read_all(before, topic.name) - kept:
            raise Violation(f"2: a promotion has lost {sorted(lost)} of {topic}")
        if displaced:
            kernel.count("promotion at the cut: displaced topic")


def _read_all(archive, name):
    return set(parse_lines(archive.run("cat", name, "--isolation", "read_uncommitted").out))
