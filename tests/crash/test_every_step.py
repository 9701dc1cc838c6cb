"""`kill -9` and a power cut before each durable step of copy, delete, rotate and restore, always from the same start.

What is there right then is whole, and the next run ends where one that nobody disturbed does. A directory as the bucket
loses its power, too; what SQLite has committed stays.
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

from crash import small_deeds
from crash.small_deeds import PARTITION, Deed, Run
from kit import aiven_decoder, bucket
from kit.archived import aiven_bucket
from kit.bucket import Remotely
from kit.cli import tierd
from kit.golden import golden
from kit.last_step import dies
from kit.restoring import files
from tierd.broker.partitions.registry import Registry
from tierd.config.state_files import REGISTRY, RESTORE
from tierd.remote.metadata.heads import list_heads, read_head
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
    """Segments are named by their bases."""

    deed: Deed
    active: int
    before: tuple[int, ...]
    after: tuple[int, ...]
    keys: tuple[str, ...] = ()


CASES = (
    Case(small_deeds.copy, active=75, before=(), after=(0,)),
    Case(small_deeds.delete_oldest, active=150, before=(0, 75), after=(75,)),
    Case(small_deeds.delete_topic, active=75, before=(0,), after=()),
    Case(small_deeds.rotate, active=150, before=(0, 75), after=(0, 75), keys=("old", "new")),
)


def recorded() -> Path:
    return golden("kafka") / "clean" / PARTITION


def prepare(case: Case, run: Run, there: Remotely) -> None:
    def later(_: str, found: list[str]) -> list[str]:
        return [name for name in found if name[:20].isdigit() and int(name[:20]) > case.active]

    shutil.copytree(recorded(), run.root / PARTITION, ignore=later)
    if there.folder is not None:
        there.folder.mkdir(parents=True)
    if case.before:
        replace(run, deed=small_deeds.copy, keys=run.keys[:1]).whole(there.bucket)


def committed(there: Remotely, keys: tuple[Path, ...]) -> tuple[int, ...]:
    """What has a manifest; each must decode to Kafka's bytes under one of *keys*."""
    bases = []
    for manifest in there.named("*.rsm-manifest"):
        stem = manifest.removesuffix(".rsm-manifest")
        raw, log, indexes = map(there.bucket.store.get, (manifest, f"{stem}.log", f"{stem}.indexes"))
        bases.append(int(Path(stem).name[:20]))
        found = aiven_decoder.decode(raw, log, indexes, {key.stem: _private_key(key) for key in keys})
        assert found.log == (recorded() / file_names.log_file(bases[-1])).read_bytes()
    return tuple(bases)


def is_done(case: Case, run: Run, there: Remotely) -> None:
    """Objects, catalog and head say the same, and nothing else is left."""
    store, keys = there.bucket.store, there.bucket.keys
    assert committed(there, run.keys[-1:]) == case.after
    assert len(bucket.rows(run.root / "state")) == len(case.after)
    assert bucket.unowned(there, run.root / "state") == []
    assert list(store.list_uploads(keys.prefix)) == []
    heads = [read_head(store, keys, one.topic, one.topic_id, one.partition) for one in list_heads(store, keys)]
    told = [[entry.key_id for entry in one.head.entries] for one in heads if one is not None]
    assert told == ([[case.keys[-1] if case.keys else None] * len(case.after)] if case.after else [])


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.deed.__name__)
def test_of_the_tierer(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    figure: Callable[[str], None],
    remotely: Remotely,
    end: str,
    case: Case,
) -> None:
    keys = tuple(tmp_path / f"{name}.pem" for name in case.keys)
    for key in keys:
        assert tierd(capsys, "keys", "add", key).code == 0
    seen = set()
    for step in itertools.count(1):
        print("step", step)
        there = remotely.below(str(step))
        run = Run(tmp_path / str(step), there.remote, case.deed, keys)
        prepare(case, run, there)
        if not dies(run, step, run.root, power_of=there.folder if end == "cut" else None):
            break
        seen.add(committed(there, keys))
        assert bucket.unowned(there, run.root / "state") == []
        run.whole(there.bucket)
        is_done(case, run, there)
    is_done(case, run, there)
    assert seen == {case.before, case.after}
    figure(f"{case.deed.__name__}, {remotely.url.partition(':')[0]}: a {end} at each of {step - 1} steps")


def but_ids(folder: Path) -> dict[str, bytes]:
    """Each restore draws its own."""
    return {name: raw for name, raw in files(folder).items() if not name.endswith(file_names.PARTITION_METADATA)}


def test_of_a_restore(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], figure: Callable[[str], None], remotely: Remotely, end: str
) -> None:
    remotely.mirror(aiven_bucket(tmp_path / "bucket", "txn"))
    ends, host = tmp_path / "ends.json", tmp_path / "host"
    ends.write_text(json.dumps({"partitions": [{"topic": "txn", "partition": 0, "offset": 104}]}))
    to, state = host / "data", host / "data.tierd"
    words = ["restore", "--remote", remotely.url, *remotely.sets, "--to", str(to), "--offsets", str(ends)]
    assert tierd(capsys, *words).code == 0
    whole, partition = but_ids(to), but_ids(to / "txn-0")
    for step in itertools.count(1):
        shutil.rmtree(host)
        host.mkdir()
        died = dies(partial(small_deeds.restore, words), step, tmp_path, power_of=host if end == "cut" else None)
        assert not (to / "txn-0").exists() or but_ids(to / "txn-0") == partition, step
        if died and ((state / RESTORE).exists() or not (state / REGISTRY).exists()):
            again = tierd(capsys, *words)
            assert again.code == 0, (step, again)
        assert but_ids(to) == whole, step
        assert [path.name for path in state.iterdir()] == [REGISTRY], step
        topic_id = parse_partition_metadata((to / "txn-0" / file_names.PARTITION_METADATA).read_bytes())
        with closing(Registry.open(state / REGISTRY)) as registry:
            assert [row.id for row in registry.topics()] == [topic_id], step
        if not died:
            break
    assert step > 20
    figure(f"restore, {remotely.url.partition(':')[0]}: a {end} at each of {step - 1} steps")
