"""Generates the archive of a topic, and serves it through the latency proxy."""

import hashlib
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO

from bench.archive.proxy import Network
from bench.archive.results import Measurement
from bench.archive.stores import S3Store
from bench.archive.testbed import CommandRunner, RunOptions
from bench.reading import generate
from bench.reading import topic as topic_module
from bench.reading.bucket_server import BucketServer
from bench.reading.topic import Topic
from tierd.remote.format import head_pages, heads
from tierd.remote.object_keys import Keys, ObjectKind
from tierd.storage.format.batch import batch_size_at

KEYS = Keys("data/")


@dataclass(frozen=True, slots=True)
class Setup:
    """What all rows of a run share."""

    options: RunOptions
    network: Network
    archives: Path
    """The directory in which generated archives are kept."""


class ServedArchive(CommandRunner):
    """Runs commands on the archive of *topic*. What they write is gone when the server stops."""

    def __init__(self, topic: Topic, setup: Setup, directory: Path, store: S3Store, packs: Path) -> None:
        super().__init__(str(topic), setup.network, setup.options, directory, store)
        self.topic, self.setup, self.packs = topic, setup, packs

    def run(self, row: str, *words: str, stdout: IO[bytes] | None = None) -> tuple[Measurement, str]:
        """Measure `tierd WORDS --remote URL`, and return its output unless that goes to *stdout*."""
        bucket = ["--remote", self.store.url(KEYS.prefix.rstrip("/")), *self.set_arguments]
        with self.measure(row, None) as measurement:
            return measurement, self.run_command(measurement, *words, *bucket, profile_as=row, stdout=stdout)

    def read_batches(self, partition: int) -> Iterator[bytes]:
        """Yield the batches of a partition from its pack file."""
        for key, data in generate.read_pack(self.packs, str(partition)):
            position = 0
            while key.endswith(ObjectKind.LOG) and position < len(data):
                start, position = position, position + batch_size_at(data, position)
                yield data[start:position]


@contextmanager
def serve_archive(topic: Topic, setup: Setup) -> Iterator[ServedArchive]:
    packs = _find_or_generate(topic, setup.archives)
    with (
        tempfile.TemporaryDirectory(prefix="tierd-bench-", dir=setup.options.place) as name,
        closing(BucketServer(packs)) as server,
    ):
        yield ServedArchive(topic, setup, Path(name), server.store, packs)


def _find_or_generate(topic: Topic, archives: Path) -> Path:
    """An archive is generated again when its generator or the format of heads has changed."""
    sources = (Path(str(module.__file__)).read_bytes() for module in (generate, topic_module, heads, head_pages))
    digest = hashlib.sha256(b"".join(sources)).hexdigest()[:8]
    packs = archives / f"{topic.shape}-{topic.codec.name.lower()}-{topic.batch_records}x{topic.value_bytes}-{digest}"
    if not packs.exists():
        archives.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=archives) as name:
            (unfinished := Path(name, "packs")).mkdir()
            generate.generate(topic, partial(generate.open_pack, unfinished), KEYS)
            unfinished.rename(packs)
    return packs
