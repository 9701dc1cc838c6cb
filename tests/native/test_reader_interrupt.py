"""An interrupt leaves no decoding thread that the interpreter would wait for at exit."""

import threading

import pytest

from tierd import native
from tierd.archive.records import batch_decoder
from tierd.archive.records.batch_decoder import BatchDecoder, BatchRun
from tierd.archive.records.selection import Selection


@pytest.mark.skipif(native.compiled is None, reason="needs the C module")
def test_thread_ends_after_an_interrupt_during_its_start(monkeypatch):
    threads, start = [], threading.Thread.start

    def start_and_interrupt(thread):
        threads.append(thread)
        thread.daemon = True  # so that a failure does not hang the test run
        start(thread)
        raise KeyboardInterrupt

    batch_decoder._pool.cache_clear()
    monkeypatch.setattr(threading.Thread, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        BatchDecoder(0, Selection(), 1000, None, pytest.fail)._submit(BatchRun(0, 1, entries=[b""]))
    threads[0].join(10)
    assert not threads[0].is_alive()
