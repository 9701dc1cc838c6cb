"""Times the commands that need a damaged or an encrypted archive, or stranded pins."""

import json
import shutil
from contextlib import closing

from bench.aged import client, commands, starts
from bench.aged.archive import KEYS, AgedArchive
from bench.aged.session import Session, check
from bench.archive.results import Measurement
from bench.archive.stores import BUCKET
from bench.archive.workload import TOPIC
from bench.reading.generate import TOPIC_ID
from tierd.remote.format.notices import NOTICE, Notice, Unverified
from tierd.remote.object_keys import OFFSET_DIGITS, ObjectKind
from tierd.storage.format.file_names import log_file


def measure_gap_commands(session: Session) -> None:
    """Lose a segment of partition 0. For a mirror, it is one that the source still has."""
    archive = session.archive
    base = archive.offset_at(archive.hours - 2 if session.mode == "mirror" else archive.hours // 2)
    prefix = f"{KEYS.partition_folder(TOPIC, TOPIC_ID, 0)}{base:0{OFFSET_DIGITS}d}"
    starts.prepare(session, "" if session.mode == "watch" else starts.RECOVER)
    with closing(session.store.direct_bucket.connect()) as bucket:
        keys = [item["Key"] for item in bucket.list_objects_v2(Bucket=BUCKET, Prefix=prefix)["Contents"]]
        bucket.delete_object(Bucket=BUCKET, Key=next(key for key in keys if key.endswith(ObjectKind.LOG)))
        if session.mode == "own":
            notice = _build_notice(archive)
            bucket.put_object(Bucket=BUCKET, Key=KEYS.notice(notice.key), Body=NOTICE.encode(notice))
    session.run(Measurement(), "sweep -c {config}")
    with session.step("`gaps list`, with a gap") as result:
        gaps = json.loads(session.run(result.used, "gaps list --json -c {config}"))
        check("gaps", [gap["start"] for gap in gaps], [base])
    commands.measure_commands(session, commands.GAPS[session.mode])


def _build_notice(archive: AgedArchive) -> Notice:
    """Return something to acknowledge."""
    return Notice(
        topic=TOPIC,
        topic_id=TOPIC_ID,
        partition=0,
        notice_id=TOPIC_ID,
        start=0,
        stop=1,
        noticed_ms=archive.end_ms,
        unverified=Unverified(reason="benchmark"),
    )


def measure_vouch(session: Session) -> None:
    """Let Kafka fail and lose its logs during a transaction, so that a record of each partition is never confirmed."""
    archive, kafka = session.archive, session.kafka
    starts.prepare(session, "")
    client.produce(kafka.address, archive.partitions, in_open_transaction=True)
    logs = [kafka.data / f"{TOPIC}-{number}" / log_file(archive.end_offset) for number in range(archive.partitions)]
    session.wait(lambda: all(path.stat().st_nlink > 1 for path in logs))
    kafka.kill()
    for path in logs:
        shutil.rmtree(path.parent)
    for command in ("gaps vouch --dry-run", "gaps vouch"):
        with session.step(f"`{command}`") as result:
            session.run(result.used, f"{command} {{topic}} -c {{config}}")
    (topic,) = json.loads(session.run(Measurement(), "ls {topic} --json --remote {remote}"))["topics"]
    check("ends", {row["stop"] for row in topic["partitions"]}, {archive.end_offset + 1})


def measure_key_rotation(session: Session) -> None:
    session.run(Measurement(), "keys add {home}/new.pem")
    files = f"remote.encryption.key.files={session.key_file},{{home}}/new.pem"
    starts.prepare(session, f"{starts.RECOVER} --set {files} --set remote.encryption.key.active=new")
    commands.measure_commands(session, {"keys list, encrypted": "keys list -c {config}"})
    for command in ("keys rotate --dry-run", "keys rotate"):
        with session.step(f"`{command}`") as result:
            report = json.loads(session.run(result.used, f"{command} --json -c {{config}}"))
            check("segments", report["segments"], session.archive.segments)
