"""When a startup performs disaster recovery: never over existing data, and always if one is unfinished."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.daemon.startup import disaster_recovery


@dataclass
class Directory:
    """The attributes of a LogDirectory that recovery reads."""

    path: Path = Path("/data")
    logs: dict[str, object] = field(default_factory=dict)
    read_only: dict[str, object] = field(default_factory=dict)


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    opened = Registry.open(tmp_path / "registry.sqlite")
    yield opened
    opened.close()


def begin(
    registry: Registry, *directories: Directory, requested: bool = True
) -> disaster_recovery.DisasterRecovery | None:
    return disaster_recovery.begin_recovery(registry, directories, "file:/bucket", requested=requested)  # type: ignore[arg-type]


def test_no_recovery_without_the_flag(registry: Registry) -> None:
    assert begin(registry, Directory(), requested=False) is None


@pytest.mark.parametrize("there", [Directory(logs={"t-0": 1}), Directory(read_only={"t-0": 1})])
def test_recovery_is_refused_over_existing_partitions(registry: Registry, there: Directory) -> None:
    with pytest.raises(StartRefused, match="/data holds partitions"):
        begin(registry, Directory(), there)
    assert begin(registry, Directory(), requested=False) is None, "the refused recovery left no marker"


def test_recovery_is_refused_if_the_registry_has_topics(registry: Registry) -> None:
    registry.add(TopicRow(id=Uuid(b"t" * 16), name="t", partitions=1, created_ms=1))
    with pytest.raises(StartRefused, match=r"has topics, such as t:.*run `tierd serve`"):
        begin(registry, Directory())


def test_interrupted_recovery_resumes_despite_existing_data(registry: Registry) -> None:
    assert begin(registry, Directory()) is not None
    registry.add(TopicRow(id=Uuid(b"t" * 16), name="t", partitions=1, created_ms=1))
    with pytest.raises(StartRefused, match="start with --remote"):
        disaster_recovery.begin_recovery(registry, [], None, requested=False)
    for requested in (True, False):
        assert begin(registry, Directory(logs={"t-0": 1}), requested=requested) is not None


def test_only_a_recovery_that_has_restored_something_is_resumed(
    registry: Registry, caplog: pytest.LogCaptureFixture
) -> None:
    begin(registry, Directory())  # the bucket's owner then refuses this start
    begin(registry, Directory())
    registry.add(TopicRow(id=Uuid(b"t" * 16), name="t", partitions=1, created_ms=1))
    begin(registry, Directory())
    assert [message.split()[0] for message in caplog.messages] == ["recovering", "recovering", "resuming"]
