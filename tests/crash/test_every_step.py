"""`kill -9` and a power cut before each durable step of upload, delete, key rotation and restore.

The state after each crash is consistent, and the next run reaches the same result as an uninterrupted one. A directory
that serves as the bucket loses power too; committed SQLite transactions survive.
"""

import itertools
import json
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import pytest

from crash import small_operations
from crash.small_operations import PARTITION, Operation, TiererRun
from kit.checkers import aiven_decoder
from kit.fault_injection.crash_at_step import crashes_at_step
from kit.golden import golden
from kit.harnesses import bucket
from kit.harnesses.bucket import BucketFixture
from kit.harnesses.cli import tierd
from kit.harnesses.restore import files
from kit.servers.archive_daemon import aiven_bucket
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import REGISTRY, RESTORE
from tierd.remote.format.heads import list_heads, read_head
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import parse_partition_metadata

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(1200),
    pytest.mark.parametrize(
        ("bucket_kind", "end"), [("file", "kill"), ("file", "cut"), pytest.param("s3", "kill", marks=pytest.mark.s3)]
    ),
]

_private_key = cache(aiven_decoder.private_key)


@dataclass(frozen=True, slots=True)
class Case:
    """`active`, `before` and `after` are segment base offsets."""

    operation: Operation
    active: int
    before: tuple[int, ...]
    after: tuple[int, ...]
    keys: tuple[str, ...] = ()


CASES = (
    Case(small_operations.copy, active=75, before=(), after=(0,)),
    Case(small_operations.delete_oldest, active=150, before=(0, 75), after=(75,)),
    Case(small_operations.delete_topic, active=75, before=(0,), after=()),
    Case(small_operations.rotate, active=150, before=(0, 75), after=(0, 75), keys=("old", "new")),
)


def recorded() -> Path:
    return golden("kafka") / "clean" / PARTITION


def prepare(case: Case, run: TiererRun, target: BucketFixture) -> None:
    def later(_: str, found: list[str]) -> list[str]:
        return [name for name in found if name[:20].isdigit() and int(name[:20]) > case.active]

    shutil.copytree(recorded(), run.root / PARTITION, ignore=later)
    if target.folder is not None:
        target.folder.mkdir(parents=True)
    if case.before:
        replace(run, operation=small_operations.copy, keys=run.keys[:1]).complete(target.bucket)


def committed(target: BucketFixture, keys: tuple[Path, ...]) -> tuple[int, ...]:
    """Return the bases of the segments with a manifest. Each must decode to Kafka's bytes with one of *keys*."""
    bases = []
    for manifest in target.glob("*.rsm-manifest"):
        stem = manifest.removesuffix(".rsm-manifest")
        raw, log, indexes = map(target.bucket.store.get, (manifest, f"{stem}.log", f"{stem}.indexes"))
        bases.append(int(Path(stem).name[:20]))
        found = aiven_decoder.decode(raw, log, indexes, {key.stem: _private_key(key) for key in keys})
        assert found.log == (recorded() / file_names.log_file(bases[-1])).read_bytes()
    return tuple(bases)


def assert_complete(case: Case, run: TiererRun, target: BucketFixture) -> None:
    """Assert that objects, catalog and head agree, and that nothing is orphaned."""
    store, keys = target.bucket.store, target.bucket.keys
    assert committed(target, run.keys[-1:]) == case.after
    assert len(bucket.rows(run.root / "state")) == len(case.after)
    assert bucket.find_orphans(target, run.root / "state") == []
    assert list(store.list_uploads(keys.prefix)) == []
    heads = [read_head(store, keys, one.topic, one.topic_id, one.partition) for one in list_heads(store, keys)]
    key_ids = [[entry.key_id for entry in one.head.entries] for one in heads if one is not None]
    assert key_ids == ([[case.keys[-1] if case.keys else None] * len(case.after)] if case.after else [])


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.operation.__name__)
def test_tierer_operation_survives_a_crash_at_every_step(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    report_figure: Callable[[str], None],
    remote_bucket: BucketFixture,
    end: str,
    case: Case,
) -> None:
    keys = tuple(tmp_path / f"{name}.pem" for name in case.keys)
    for key in keys:
        assert tierd(capsys, "keys", "add", key).code == 0
    seen = set()
    for step in itertools.count(1):
        print("step", step)
        target = remote_bucket.with_prefix(str(step))
        run = TiererRun(tmp_path / str(step), target.remote, case.operation, keys)
        prepare(case, run, target)
        if not crashes_at_step(run, step, run.root, power_cut_dir=target.folder if end == "cut" else None):
            break
        seen.add(committed(target, keys))
        assert bucket.find_orphans(target, run.root / "state") == []
        run.complete(target.bucket)
        assert_complete(case, run, target)
    assert_complete(case, run, target)
    assert seen == {case.before, case.after}
    report_figure(
        f"{case.operation.__name__}, {remote_bucket.url.partition(':')[0]}: a {end} at each of {step - 1} steps"
    )


def files_without_ids(folder: Path) -> dict[str, bytes]:
    """Return the files except `partition.metadata`, because each restore generates new topic ids."""
    return {name: raw for name, raw in files(folder).items() if not name.endswith(file_names.PARTITION_METADATA)}


def test_restore_survives_a_crash_at_every_step(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    report_figure: Callable[[str], None],
    remote_bucket: BucketFixture,
    end: str,
) -> None:
    remote_bucket.mirror(aiven_bucket(tmp_path / "bucket", "txn"))
    ends, host = tmp_path / "ends.json", tmp_path / "host"
    ends.write_text(json.dumps({"partitions": [{"topic": "txn", "partition": 0, "offset": 104}]}))
    to, state = host / "data", host / "data.tierd"
    words = ["restore", "--remote", remote_bucket.url, *remote_bucket.set_args, "--to", str(to), "--offsets", str(ends)]
    assert tierd(capsys, *words).code == 0
    complete, partition = files_without_ids(to), files_without_ids(to / "txn-0")
    for step in itertools.count(1):
        shutil.rmtree(host)
        host.mkdir()
        died = crashes_at_step(
            partial(small_operations.restore, words), step, tmp_path, power_cut_dir=host if end == "cut" else None
        )
        assert not (to / "txn-0").exists() or files_without_ids(to / "txn-0") == partition, step
        if died and ((state / RESTORE).exists() or not (state / REGISTRY).exists()):
            again = tierd(capsys, *words)
            assert again.code == 0, (step, again)
        assert files_without_ids(to) == complete, step
        assert [path.name for path in state.iterdir()] == [REGISTRY], step
        topic_id = parse_partition_metadata((to / "txn-0" / file_names.PARTITION_METADATA).read_bytes())
        with closing(Registry.open(state / REGISTRY)) as registry:
            assert [row.id for row in registry.topics()] == [topic_id], step
        if not died:
            break
    assert step > 20
    report_figure(f"restore, {remote_bucket.url.partition(':')[0]}: a {end} at each of {step - 1} steps")
