"""The rows that count what a question costs in requests and bytes: select, key and small-scan."""

import json
from bisect import bisect_left
from collections.abc import Iterator

from bench.archive.results import Figure, Measurement, format_requests
from bench.archive.topics import check_equal
from bench.archive.workload import TOPIC
from bench.reading.served_archive import KEYS, ServedArchive
from bench.reading.topic import HOUR_MS, RARE_KEY
from tierd.remote.metadata.head_pages import MAX_PAGE_ENTRIES

_SELECT_REQUESTS, _SELECT_MB = 40, 1.5
_KEY_REQUESTS, _KEY_PERCENT = 100, 2
_INDEX_BYTES_PER_KEY = 4
_LAST_RECORDS = 10


def measure_select(archive: ServedArchive) -> Iterator[Figure]:
    """List the archive, and read single hours and the last records."""
    topic, (partitions, segments) = archive.topic, (archive.topic.shape.partitions, archive.topic.shape.segments)
    for words in (("ls",), ("ls", TOPIC)):
        used, output = archive.run("select", *words, "--json")
        listed = json.loads(output)["topics"][0]["partitions"]
        check_equal("listed offsets", sum(part["stop"] - part["start"] for part in listed), topic.total_records)
        yield from _report_selection(archive, " ".join(words), used, records=0, segments=0)
    batches = range(segments * topic.segment_batches)
    page_boundary = round(segments / 2 / MAX_PAGE_ENTRIES) * MAX_PAGE_ENTRIES or segments // 2
    for name, hour in (("oldest", 0), ("middle", page_boundary - 0.5), ("newest", segments - 1)):
        since_ms = topic.timestamp_ms(0) + int(hour * HOUR_MS)
        first, stop = (bisect_left(batches, ms, key=topic.timestamp_ms) for ms in (since_ms, since_ms + HOUR_MS))
        bounds = ("--since", str(topic.timestamp_ms(first)), "--until", str(topic.timestamp_ms(stop)))
        records = partitions * (stop - first) * topic.batch_records
        touched = partitions * len({batch // topic.segment_batches for batch in (first, stop - 1)})
        yield from _report_selection(
            archive, f"{name} hour", _cat(archive, "select", records, *bounds), records, touched
        )
    records = min(_LAST_RECORDS, topic.total_records)
    used = _cat(archive, "select", records, "--last", str(records))
    yield from _report_selection(archive, f"--last {records}", used, records, partitions)


def _report_selection(
    archive: ServedArchive, name: str, used: Measurement, records: int, segments: int
) -> Iterator[Figure]:
    """The selected *records* are allowed their stored size, and one GET for each of their *segments*."""
    requests = sum(used.traffic.requests.values()) - segments
    other_mb = (used.traffic.downloaded_bytes - records * archive.topic.stored_record_bytes) / 1e6
    yield archive.figure("select", f"{name}, requests", requests, _SELECT_REQUESTS, format_requests(used.traffic))
    yield archive.figure("select", f"{name}, MB", other_mb, _SELECT_MB, _describe(used))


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


def measure_small_scan(archive: ServedArchive) -> Iterator[Figure]:
    """Look for a key without an index. The average is the latency of all requests, divided by the command's time."""
    used = _cat(archive, "small-scan", len(archive.topic.rare_batches), "--key", RARE_KEY)
    average = sum(used.traffic.requests.values()) * archive.network.latency_ms / 1000 / used.seconds
    details = f"peak {used.traffic.peak_concurrency}, {_describe(used)}, {format_requests(used.traffic)}"
    yield archive.figure("small-scan", "average requests in flight", average, None, details)


def _cat(archive: ServedArchive, row: str, records: int, *selection: str) -> Measurement:
    used, output = archive.run(row, "cat", TOPIC, "--json", *selection)
    check_equal(f"records of {' '.join(selection)}", output.count("\n"), records)
    return used


def _describe(used: Measurement) -> str:
    downloaded_mb = used.traffic.downloaded_bytes / 1e6
    return f"{used.seconds:.2f} s, {used.cpu_s:.2f} CPU s, {used.peak_mib:.0f} MiB, {downloaded_mb:.2f} MB down"
