"""A listing of the WAL that times out names the likely cause."""

from types import SimpleNamespace

import pytest

from tierd.reader.wal.tail import has_wal_keys, list_wal_objects
from tierd.remote.errors import RequestTimedOut
from tierd.remote.object_keys import Keys


@pytest.mark.parametrize("read", [has_wal_keys, list_wal_objects])
def test_timeout_names_the_delete_markers(read):
    def time_out(prefix, start_after=None):
        raise RequestTimedOut("Read timeout")

    with pytest.raises(RequestTimedOut, match=r"Read timeout; .*delete markers.*remote\.request\.timeout\.ms"):
        read(SimpleNamespace(keys=Keys("p/"), store=SimpleNamespace(list=time_out)))
