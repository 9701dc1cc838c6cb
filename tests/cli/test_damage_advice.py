"""Missing offsets alone do not show that the bucket is damaged: Kafka may have deleted them before their upload."""

import pytest

from kit.builders.status_documents import status_document
from kit.builders.watch_archive import START_MS, WatchArchive
from kit.harnesses.cli import fake_daemon, tierd
from tierd.cli.common import damage_advice


@pytest.fixture
def archive(tmp_path, monkeypatch):
    """The head has a gap, and the search for old versions runs as it does for S3 without versioning."""
    monkeypatch.setattr(damage_advice, "_has_readable_versions", lambda _: True)
    archive = WatchArchive(tmp_path / "bucket")
    log = archive.add_topic("t")
    for _ in range(3):
        log.data(START_MS)
    log.upload(archive.store, (0, 1))
    log.upload(archive.store, (2, 3))
    archive.put_head(log, node=1)
    return archive


@pytest.mark.parametrize("words", [("ls",), ("cat", "t"), ("verify",), ("restore", "--to", "restored", "--dry-run")])
def test_readers_do_not_take_a_gap_for_damage(capsys, archive, tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    result = tierd(capsys, *words, "--remote", archive.url)
    assert "offset" in result.out + result.err
    assert "damaged-bucket" not in result.err
    assert "versioning" not in result.err


@pytest.mark.parametrize(
    ("mode", "kind", "is_advised"),
    [("watch", "lost in bucket", False), ("own", "lost in bucket", True), ("watch", "rotten head", True)],
)
def test_status_advises_only_on_certain_damage(capsys, archive, tmp_path, mode, kind, is_advised):
    (tmp_path / "tierd.toml").write_text(f'state = "{tmp_path}/s"\nremote.url = "{archive.url}"')
    problems = [{"kind": kind, "where": "t-0", "detail": "offsets 1 to 1"}]
    with fake_daemon(tmp_path / "s", {"result": status_document(mode=mode, problems=problems), "exit": 0}):
        result = tierd(capsys, "status", "-c", tmp_path / "tierd.toml")
    assert result.code == 0
    assert ("The bucket has no versioning" in result.err) == ("damaged-bucket.md" in result.err) == is_advised
