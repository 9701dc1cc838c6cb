"""What the bucket records of the logins and ACLs of the archived cluster."""

from dataclasses import replace

import pytest

from kit.builders.kafka_access import ACCESS
from kit.harnesses.bucket import in_folder
from tierd.base.errors import CorruptFile
from tierd.config.validation import Protection
from tierd.remote.crc import crc32c
from tierd.remote.format.kafka_snapshots import AccessTable, KafkaAccessFile, ReadState, encode_kafka_access
from tierd.remote.object_keys import KafkaSeries
from tierd.tiering.snapshots.kafka_series import read_protection
from tierd.tiering.snapshots.metadata_merge import is_write_due, merge_access

EMPTY = AccessTable(ReadState.READ)
OPEN = KafkaAccessFile(taken_ms=1, acls=AccessTable(ReadState.NO_AUTHORIZER), quotas=EMPTY, users=EMPTY)


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (OPEN, Protection()),
        (replace(OPEN, needs_login=True), Protection(source_needs_login=True)),
        (replace(OPEN, acls=AccessTable(ReadState.DENIED)), Protection(source_has_acls=True)),
        (ACCESS, Protection(source_has_acls=True, source_needs_login=True)),
    ],
)
def test_newest_file_decides(tmp_path, file, expected):
    bucket = in_folder(tmp_path / "bucket").bucket
    assert read_protection(bucket, includes_owner=True) == Protection()
    raw = encode_kafka_access(file)
    bucket.store.put(bucket.keys.kafka_snapshot(KafkaSeries.ACCESS, 0), raw, crc32c=crc32c(raw))
    assert read_protection(bucket, includes_owner=True) == expected


def test_corrupt_file_counts_as_acls_if_a_decision_is_needed(tmp_path):
    bucket = in_folder(tmp_path / "bucket").bucket
    bucket.store.put(bucket.keys.kafka_snapshot(KafkaSeries.ACCESS, 0), b"cut", crc32c=crc32c(b"cut"))
    assert read_protection(bucket, includes_owner=False, must_decide=True).source_has_acls
    with pytest.raises(CorruptFile):
        read_protection(bucket, includes_owner=False)


def test_login_is_archived_and_kept_by_a_writer_without_one():
    responses = {"acls": [], "quotas": [], "users": []}
    anonymous = merge_access(None, responses, 1)
    secured = merge_access(anonymous, responses, 2, has_login=True)
    assert (anonymous.needs_login, is_write_due(anonymous, secured)) == (False, True)
    assert merge_access(secured, responses, 3).needs_login
