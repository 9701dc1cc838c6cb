"""Exporting remote log metadata while manifests disappear, and batching its records."""

from pathlib import Path

from kit.servers.archive_daemon import aiven_bucket
from tierd.cli.common.bucket_scan import scan_bucket
from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.recovery.handover import encode_batches, encode_values, plan_export
from tierd.storage.format.batch import iter_batches


def test_manifest_deleted_or_corrupted_during_the_export_is_reported(tmp_path: Path) -> None:
    bucket = aiven_bucket(tmp_path / "bucket", "plain")
    settings = load(CommandLineOptions(data=(tmp_path / "data",), remote=f"file:{bucket}"))
    progress: list[int] = []
    with scan_bucket(settings, f"file:{bucket}") as found:
        export = plan_export(found, ())
        gone, cut, *_ = sorted(bucket.glob("plain-*/0/*.rsm-manifest"))
        gone.unlink()
        cut.write_bytes(cut.read_bytes()[:40])
        exported = encode_values(found.bucket, export, partitions=1, node_id=0, now_ms=1, progress=progress.append)
    assert [item.key for item in exported.unreadable] == [item.relative_to(bucket).as_posix() for item in (gone, cut)]
    assert (export.segments, len(exported.values[0]), progress) == (4, 4, [1, 2, 3, 4])


def test_many_records_are_split_into_batches() -> None:
    raw = b"".join(encode_batches([b"value"] * 2500, 7))
    assert [(header.base_offset, header.count, header.max_timestamp_ms) for _, header in iter_batches(raw)] == [
        (0, 1000, 7),
        (1000, 1000, 7),
        (2000, 500, 7),
    ]
