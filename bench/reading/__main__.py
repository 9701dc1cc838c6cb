"""`python -m bench.reading [ROW...]`: measures how `ls`, `cat`, `export` and `index` find and read records."""

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from bench.archive.proxy import Network
from bench.archive.results import Figure
from bench.archive.run import keep_option, rows_command, run_jobs, run_options
from bench.archive.testbed import RunOptions
from bench.archive.workload import Shape
from bench.reading import decoding_rows, request_rows, search_rows
from bench.reading.generate import record_options
from bench.reading.served_archive import ServedArchive, Setup, serve_archive
from bench.reading.topic import Topic
from tierd.storage.format.compression import Codec

ROWS: Mapping[str, tuple[Callable[[ServedArchive], Iterator[Figure]], tuple[str, ...]]] = {
    "select": (request_rows.measure_select, ("2x49999x4KiB",)),
    "key": (request_rows.measure_key, ("2x4999x16KiB",)),
    "cpu": (decoding_rows.measure_cpu, ("2x4x32MiB",)),
    "kcat": (decoding_rows.measure_kcat, ("2x4x32MiB",)),
    "where": (search_rows.measure_where, ("1x4x24MiB",)),
    "latest": (search_rows.measure_latest, ("1x4x24MiB",)),
    "memory": (decoding_rows.measure_memory, ("2x2x24MiB",)),
}
"""Each row's function, and the shapes that it runs with unless others are given."""


@rows_command(ROWS)
@record_options
@keep_option
@run_options
def main(
    *,
    rows: Sequence[str],
    shapes: Sequence[Shape],
    codec: Codec,
    batch_records: int,
    value_bytes: int,
    keep: Path | None,
    network: Network,
    options: RunOptions,
    rounds: int,
    json_file: Path | None,
) -> None:
    with tempfile.TemporaryDirectory(prefix="tierd-bench-", dir=options.place) as name:
        setup = Setup(options, network, keep or Path(name))
        jobs = [
            (
                f"{row} failed for {shape}",
                partial(_measure, row, Topic(shape, codec, batch_records, value_bytes), setup),
            )
            for row in rows or ROWS
            for shape in shapes or map(Shape.parse, ROWS[row][1])
        ]
        run_jobs(jobs, network, rounds, json_file)


def _measure(row: str, topic: Topic, setup: Setup) -> Iterator[Figure]:
    with serve_archive(topic, setup) as archive:
        yield from ROWS[row][0](archive)


if __name__ == "__main__":
    main()
