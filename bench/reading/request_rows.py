"""The rows that count what a question costs in requests and bytes: select and key."""

import json
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC
from bench.reading.served_archive import KEYS, ServedArchive
from bench.reading.topic import HOUR_MS, RARE_KEY
from tierd.remote.format.head_pages import MAX_PAGE_ENTRIES

_SELECT_REQUESTS, _SELECT_MB = 40, 1.5
_KEY_REQUESTS, _KEY_PERCENT = 100, 2
_INDEX_BYTES_PER_KEY = 4
_LAST_RECORDS = 10


class _Selection(NamedTuple):
    """One command, the number of records that it selected, and the number of segments that hold them."""

    name: str
    used: Measurement
    records: int
    segments: int


def measure_select(archive: ServedArchive) -> Iterator[Figure]:
    """List the archive, and read single hours and the last records. The highest cost of each kind is reported."""
    topic, (partitions, segments) = archive.topic, (archive.topic.shape.partitions, archive.topic.shape.segments)
    listings, reads = [], []
    for words in (("ls",), ("ls", TOPIC)):
        used, output = archive.run("select", *words, "--json")
        listed = json.loads(output)["topics"][0]["partitions"]
        check_equal("listed offsets", sum(part["stop"] - part["start"] for part in listed), topic.total_records)
        listings.append(_Selection(" ".join(words), used, records=0, segments=0))
    yield from _report_highest(archive, "ls", listings)
    batches = range(segments * topic.segment_batches)
    page_boundary = round(segments / 2 / MAX_PAGE_ENTRIES) * MAX_PAGE_ENTRIES or segments // 2
    for name, hour in (("oldest", 0), ("middle", page_boundary - 0.5), ("newest", segments - 1)):
        since_ms = topic.timestamp_ms(0) + int(hour * HOUR_MS)
        first, stop = (bisect_left(batches, ms, key=topic.timestamp_ms) for ms in (since_ms, since_ms + HOUR_MS))
        bounds = ("--since", str(topic.timestamp_ms(first)), "--until", str(topic.timestamp_ms(stop)))
        records = partitions * (stop - first) * topic.batch_records
        touched = partitions * len({batch // topic.segment_batches for batch in (first, stop - 1)})
        reads.append(_Selection(f"{name} hour", _cat(archive, "select", records, *bounds), records, touched))
    records = min(_LAST_RECORDS, topic.total_records)
    used = _cat(archive, "select", records, "--last", str(records))
    reads.append(_Selection(f"--last {records}", used, records, partitions))
    yield from _report_highest(archive, "any hour or --last", reads)


def _report_highest(archive: ServedArchive, kind: str, selections: Sequence[_Selection]) -> Iterator[Figure]:
    """The selected records are allowed their stored size, and one GET for each of their segments."""
    record_bytes = archive.topic.stored_record_bytes
    requests = {item.name: sum(item.used.traffic.requests.values()) - item.segments for item in selections}
    mb = {item.name: (item.used.traffic.downloaded_bytes - item.records * record_bytes) / 1e6 for item in selections}
    for unit, values, target in (("requests", requests, _SELECT_REQUESTS), ("MB", mb, _SELECT_MB)):
        details = ", ".join(f"{name} {value:.3g}" for name, value in values.items())
        yield archive.figure("select", f"{kind}, {unit}", max(values.values()), target, details)


def measure_key(archive: ServedArchive) -> Iterator[Figure]:
    """Build the key index, and look up a rare key. Every record has a key of its own, so any range has as many
    distinct keys as records."""
    topic, folder = archive.topic, KEYS.own_folder.rstrip("/")
    before_bytes = sum(archive.store.list_sizes(folder).values())
    used, _ = archive.run("key", "index", TOPIC, "--json")
    index_bytes = sum(archive.store.list_sizes(folder).values()) - before_bytes
    topic_bytes = topic.total_records * topic.stored_record_bytes
    details = f"{topic.total_records / used.seconds:,.0f} records/s, {_describe(used)}, {format_requests(used.traffic)}"
    yield archive.figure("key", "index, MB/s", topic_bytes / 1e6 / used.seconds, None, details)
    per_key, details = index_bytes / topic.total_records, f"{index_bytes / 1e6:.2f} MB"
    yield archive.figure("key", "index, bytes per key", per_key, _INDEX_BYTES_PER_KEY, details)
    used = _cat(archive, "key", len(topic.rare_batches), "--key", RARE_KEY)
    requests, percent = sum(used.traffic.requests.values()), 100 * used.traffic.downloaded_bytes / topic_bytes
    yield archive.figure("key", "--key, requests", requests, _KEY_REQUESTS, format_requests(used.traffic))
    yield archive.figure("key", "--key, % of the topic", percent, _KEY_PERCENT, _describe(used))


def _cat(archive: ServedArchive, row: str, records: int, *selection: str) -> Measurement:
    used, output = archive.run(row, "cat", TOPIC, "--json", *selection)
    check_equal(f"records of {' '.join(selection)}", output.count("\n"), records)
    return used


def _describe(used: Measurement) -> str:
    downloaded_mb = used.traffic.downloaded_bytes / 1e6
    return f"{used.seconds:.2f} s, {used.cpu_s:.2f} CPU s, {used.peak_mib:.0f} MiB, {downloaded_mb:.2f} MB down"
