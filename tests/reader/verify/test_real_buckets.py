"""Verifying buckets written by a real Kafka, and a bucket on a real S3 server."""

import shutil
from pathlib import Path

import pytest

from kit.builders.aiven_buckets import recorded_ring
from kit.golden import golden, partitions
from kit.harnesses.bucket import in_s3
from kit.harnesses.own_tierer import KEYS as BENCH_KEYS
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity, run_with_tierer
from kit.harnesses.verify import DEEP, FRESH, VerifyHarness, flip, reasons, replaced, topic_of, verdicts, with_copy
from kit.servers.seaweedfs import SeaweedServer
from tierd.base.clock import SystemClock
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.verify.checkpoint import PartitionReport
from tierd.reader.verify.findings import Verdict
from tierd.remote import crc
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.remote.stores.file.store import FileStore
from tierd.storage.fs.posix_disk import PosixDisk


def _recorded(tmp_path: Path, variant: str) -> VerifyHarness:
    shutil.copytree(golden("aiven") / f"bucket-{variant}", tmp_path / "bucket")
    store = FileStore(tmp_path / "bucket", disk=PosixDisk(), clock=SystemClock())
    return VerifyHarness(Bucket(store, Keys("tier/"), "file:", recorded_ring()))


@pytest.mark.parametrize("variant", ["plain", "plain-chunks", "txn", "zstd", "enc", "enc-nocomp", "txn-enc"])
def test_bucket_written_by_kafka_verifies(tmp_path: Path, variant: str) -> None:
    verify = _recorded(tmp_path, variant)
    report = verify()
    assert (report.verdict, reasons(report)) == (Verdict.OK, "")
    assert report.archive_id is None
    (partition,) = report.checkpoint.reports
    assert isinstance(partition, PartitionReport)
    assert partition.looked_into == partition.segments >= 3
    assert not (tmp_path / "bucket" / ".tierd-meta").exists()


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["plain", "txn", "zstd", "enc"])
def test_flipped_bits_in_kafkas_logs_are_detected(tmp_path: Path, variant: str) -> None:
    verify = _recorded(tmp_path, variant)
    path = sorted((tmp_path / "bucket").rglob("*.log"))[1]
    raw = path.read_bytes()
    for at in range(61, len(raw), len(raw) // 12):
        path.write_bytes(raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :])
        assert verify().verdict is Verdict.FAILURE, at
    path.write_bytes(raw)
    assert verify().verdict is Verdict.OK


@pytest.mark.slow
@pytest.mark.parametrize("folder", partitions("kafka", "final"), ids=lambda path: path.name)
def test_every_partition_uploaded_by_tierd_verifies(tmp_path: Path, folder: Path) -> None:
    """This covers compacted and transactional topics, all codecs, and advanced log start offsets."""

    async def work(harness: TiererHarness) -> None:
        view = harness.local.adopt(folder, harness.root / "data", SETTINGS)
        await harness.open(run_identity(), topics=(topic_of(view),))
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        report = VerifyHarness(Bucket(harness.store, BENCH_KEYS, "memory:"))()
        if not folder.name.startswith("compacted"):
            assert (report.verdict, reasons(report)) == (Verdict.OK, "")
            return
        for fresh in (FRESH, DEEP):
            report = VerifyHarness(Bucket(harness.store, BENCH_KEYS, "memory:"))(fresh)
            assert report.verdict is Verdict.WARNING
            assert all("compact" in reason for reason in reasons(report).splitlines())

    run_with_tierer(tmp_path, work)


@pytest.mark.s3
def test_corruption_and_loss_are_detected_on_a_real_server(tmp_path: Path, weed_server: SeaweedServer) -> None:
    server = in_s3(weed_server, "verify")

    def work(harness: TiererHarness, verify: VerifyHarness, rows: list[RemoteSegment]) -> None:
        for info in harness.store.list("p/"):
            whole, raw = harness.store.get_with_info(info.key)
            key = server.bucket.keys.prefix + info.key.removeprefix("p/")
            server.bucket.store.put(key, raw, crc32c=crc.crc32c(raw), metadata=whole.metadata)
        for fresh in (FRESH, DEEP):
            report = VerifyHarness(server.bucket)(fresh)
            assert (report.verdict, verdicts(report)) == (Verdict.OK, [(Verdict.OK, 0, rows[-1].next_base)])
        key = server.bucket.keys.prefix + rows[1].log_key.removeprefix("p/")
        replaced(server.bucket.store, key, flip)
        assert VerifyHarness(server.bucket)(FRESH).verdict is Verdict.FAILURE, "the server reports a different CRC-32C"
        server.bucket.store.delete([key])
        assert verdicts(VerifyHarness(server.bucket)())[1] == (Verdict.FAILURE, rows[1].base, rows[1].next_base)

    with_copy(tmp_path, work)
    server.bucket.store.close()
