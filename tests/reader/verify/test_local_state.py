"""A head that hides records fails verification, unless the owner's catalog knows of their deletion."""

import json

import pytest

from kit.harnesses.verify import replaced, verdicts, with_copy
from tierd.reader.verify.checkpoint import read_local_state
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.head_pages import Page


@pytest.mark.parametrize("cause", ["altered head", "retention meanwhile", "later owner", "erasure"])
def test_log_start_that_the_catalog_contradicts(tmp_path, cause):
    def work(harness, verify, segments):
        local = read_local_state(harness.catalog, is_owner=True)
        start = segments[2].base
        changes = {"later owner": {"epoch": 99}, "erasure": {"erased_to": start}}.get(cause, {})
        (key,) = (info.key for info in harness.store.list("p/tierd/partitions/"))
        replaced(harness.store, key, lambda raw: json.dumps(json.loads(raw) | {"log_start": start} | changes).encode())
        if cause == "retention meanwhile":
            harness.catalog.set_log_start(segments[0].part, start)
        failures = [found[1:] for found in verdicts(verify(local=local)) if found[0] is Verdict.FAILURE]
        assert failures == ([(0, start)] if cause == "altered head" else [])

    with_copy(tmp_path, work)


def test_unloaded_segments_are_unknown(tmp_path):
    def work(harness, verify, segments):
        def read(*unloaded):
            pages = [Page(start=s.base, stop=s.next_base, entries=1, page_id=s.segment_id, sha256="") for s in unloaded]
            harness.catalog.pages.set_unloaded(segments[0].part, pages)
            return read_local_state(harness.catalog, is_owner=True)

        assert list(read().committed.values()) == [(0, segments[-1].next_base)]
        assert list(read(segments[1]).committed.values()) == [(0, segments[-1].next_base)]
        assert list(read(*segments[:2], segments[-1]).committed.values()) == [(segments[2].base, segments[-1].base)]
        assert not (local := read(*segments)).committed
        assert verify(local=local).verdict is Verdict.OK

    with_copy(tmp_path, work)
