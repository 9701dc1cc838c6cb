"""A dry run predicts the outcome of the restore."""

import json

import pytest

from kit.builders.watch_archive import GROUP, START_MS, WatchArchive
from kit.harnesses.cli import tierd
from tierd.remote.format.heads import Gap


@pytest.mark.parametrize(("offset", "code"), [(1, 1), (4, 0)])
def test_purged_range_fails_only_if_a_group_needs_it(tmp_path, capsys, offset, code):
    archive, topic = WatchArchive(tmp_path / "bucket"), f"{GROUP}-x-repartition"
    log = archive.add_topic(topic)
    for _ in range(6):
        log.data(START_MS)
    for span in ((0, 2), (4, 6)):
        log.upload(archive.store, span)
    archive.put_head(log, gaps=(Gap(start=2, stop=4, reason="purged", purged_by=GROUP),), purged_to=4)
    archive.commit(START_MS, **{topic: offset})
    words = "restore", "--remote", archive.url, "--to", tmp_path / "restored", "--json"
    predicted = json.loads(tierd(capsys, *words, "--dry-run").out)["ok"]
    assert (tierd(capsys, *words).code, predicted) == (code, code == 0)
