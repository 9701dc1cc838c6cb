"""A local batch counts as archived only on evidence from the bucket."""

import os
from dataclasses import replace

import pytest

from kit.harnesses.own_tierer import run_identity, run_with_tierer
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import log_file
from tierd.tiering.repair import segment_comparison
from tierd.tiering.startup.log_divergence import add_unclaimed


async def upload(harness):
    view = harness.adopt("codec-none-0")
    await harness.open(run_identity())
    await harness.copy_only()
    return view


async def find_lacking(harness, view):
    """Return the lacking bytes of the closed segments."""
    lacking = {item.base: item.lacking_bytes for item in await harness.tierer.compare_segments(view)}
    assert lacking.pop(view.active_base) == (0, view.active_bytes)
    return {base: span for base, span in lacking.items() if span}


def test_uploaded_segments_need_no_download(tmp_path):
    async def check(harness):
        view, keys = await upload(harness), []
        harness.store.before = lambda operation, key: keys.append(key)
        assert await find_lacking(harness, view) == {}
        assert not [key for key in keys if key.endswith(".log")]

    run_with_tierer(tmp_path, check)


@pytest.mark.parametrize("suffix", [".log", ".indexes"])
def test_segment_without_an_intact_copy_is_lacking(tmp_path, suffix):
    async def check(harness):
        view = await upload(harness)
        harness.tierer.logs.drop_views(view.id.topic_id)  # so that it is not uploaded again
        harness.store.delete([min(key for key in harness.objects() if key.endswith(suffix))])
        assert await find_lacking(harness, view) == {0: (0, view.closed[0].size_bytes)}

    run_with_tierer(tmp_path, check)


def test_bytes_decide_after_a_divergence(tmp_path, monkeypatch):
    async def check(harness):
        view = await upload(harness)
        add_unclaimed(harness.catalog, {view.id: 0})
        path = view.directory / log_file(0)
        raw = bytearray(path.read_bytes())
        start = parse_header(raw).size_bytes
        second = parse_header(raw, start)
        raw[start + second.size_bytes - 1] ^= 1
        path.write_bytes(raw)
        assert await find_lacking(harness, view) == {0: (start, start + second.size_bytes)}
        assert await find_lacking(harness, replace(view, log_start=second.next_offset)) == {}
        os.truncate(path, start + 5)
        assert await find_lacking(harness, view) == {0: (start, len(raw))}

    monkeypatch.setattr(segment_comparison, "_RANGE_BYTES", 1000)
    run_with_tierer(tmp_path, check)
