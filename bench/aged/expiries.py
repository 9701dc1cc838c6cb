"""The steps in which retention deletes the oldest segments of every partition."""

import json
import time
from contextlib import closing

from bench.aged import starts
from bench.aged.archive import KEYS
from bench.aged.results import REQUEST, WHOLE_ARCHIVE, Result
from bench.aged.session import Session, check
from bench.archive.results import Measurement
from bench.archive.stores import BUCKET
from bench.archive.workload import TOPIC
from bench.reading.generate import TOPIC_ID

_SHORT_INTERVALS = "--set log.retention.check.interval.ms=1s --set remote.refresh.interval.ms=10s"
"""An expiry would otherwise wait for up to two intervals of 30 s, and a load in watch mode could begin during it."""
_WATCH_LOAD_DELAY_S = 15
_ALTER_S, _ALTER_SEGMENTS_PER_S = 5, 100_000
"""The time that is allowed for a change of the retention limit."""


def measure_restart(session: Session) -> float:
    """Restart the daemon with the settings that the expiries need, and return the seconds until it is idle."""
    starts.restart(session, _SHORT_INTERVALS)
    return starts.measure_until_idle(session, "Restart", _find_load_delay_s(session))


def measure_hourly_expiry(session: Session, restart_s: float) -> None:
    """The limit is set beforehand, so that the step has only the expiry of each partition's first segment."""
    archive = session.archive
    with session.report("Hourly expiry", REQUEST) as result:
        load_delay_s = _find_load_delay_s(session)
        margin_s = archive.segments / _ALTER_SEGMENTS_PER_S if session.mode == "own" else 1.5 * restart_s + load_delay_s
        due_s = time.time() + _ALTER_S + margin_s
        largest_ms = archive.topic.timestamp_ms(archive.topic.segment_batches - 1)
        _set_retention(session, round(due_s * 1000) - largest_ms, load_delay_s)
        check("the limit was set before the expiry", time.time() < due_s, True)
        time.sleep(max(0, due_s - time.time()))
        start = session.mark()
        _wait_until_expired(session, result, 1)
        session.add_usage(result.used, start)


def measure_half_expiry(session: Session) -> None:
    hour = session.archive.hours // 2
    with session.step("Expiry of half", WHOLE_ARCHIVE) as result:
        _set_retention(session, round(time.time() * 1000) - session.archive.time_at(hour), 0)
        _wait_until_expired(session, result, hour)


def _find_load_delay_s(session: Session) -> float:
    """Only watch mode loads the older segments again after a restart."""
    return _WATCH_LOAD_DELAY_S if session.mode == "watch" else 0


def _set_retention(session: Session, retention_ms: int, load_delay_s: float) -> None:
    """Set the topic's limit, without a delete delay. Except in own mode, that takes a restart."""
    settings = {"retention.ms": retention_ms, "tierd.delete.delay.ms": 0}
    if session.mode == "own":
        arguments = " ".join(f"--set {key}={value}" for key, value in settings.items())
        session.run(Measurement(), f"topics alter {TOPIC} {arguments} --yes -c {{config}}")
    else:
        heading, lines = f"[topics.{TOPIC}]\n", "".join(f'"{key}" = {value}\n' for key, value in settings.items())
        session.config.write_text(session.config.read_text().partition(heading)[0] + heading + lines)
        starts.prepare(session, _SHORT_INTERVALS, load_delay_s)


def _wait_until_expired(session: Session, result: Result, hour: int) -> None:
    """Wait until every partition's head and objects begin with the segment of *hour*.

    Watch mode ignores the setting of the delete delay, so only its heads change.
    """
    expected, remaining = session.archive.offset_at(hour), list(range(session.archive.partitions))
    keeps_objects = session.mode == "watch"
    result.note = "objects stay for a day" if keeps_objects else ""
    with closing(session.store.direct_bucket.connect()) as bucket:

        def read_start(partition: int) -> int:
            head = bucket.get_object(Bucket=BUCKET, Key=KEYS.head(TOPIC, TOPIC_ID, partition))
            log_start = json.load(head["Body"])["log_start"]
            if keeps_objects or log_start != expected:
                return log_start
            folder = KEYS.partition_folder(TOPIC, TOPIC_ID, partition)
            (first,) = bucket.list_objects_v2(Bucket=BUCKET, Prefix=folder, MaxKeys=1)["Contents"]
            return KEYS.parse(first["Key"]).name.base

        def has_expired() -> bool:
            while remaining and (start := read_start(remaining[-1])) >= expected:
                check(f"start of partition {remaining.pop()}", start, expected)
            return not remaining

        session.wait(has_expired, 0.2)
