"""The cycle collector during imports."""

import gc
import sys

import pytest

from tierd.base import garbage_collection


@pytest.mark.parametrize("is_own_process", [False, True])
@pytest.mark.parametrize("imports", [False, True])
def test_freezes_only_after_an_import_in_an_own_process(monkeypatch, is_own_process, imports):
    freezes = []
    monkeypatch.setattr(gc, "freeze", lambda: freezes.append(1))
    monkeypatch.setattr(garbage_collection, "_may_freeze", is_own_process)
    with garbage_collection.loading_modules():
        assert not gc.isenabled()
        if imports:
            monkeypatch.setitem(sys.modules, "newly_imported", sys)
    assert (gc.isenabled(), bool(freezes)) == (True, is_own_process and imports)


def test_collector_resumes_after_a_failed_import():
    with pytest.raises(ImportError), garbage_collection.loading_modules():
        raise ImportError
    assert gc.isenabled()


def test_threshold_returns_after_overlapping_loads_of_rows():
    before, first, second = gc.get_threshold(), garbage_collection.loading_rows(), garbage_collection.loading_rows()
    first.__enter__()
    with second:
        assert gc.get_threshold()[0] > before[0]
        first.__exit__(None, None, None)
    assert gc.get_threshold() == before
