"""A writer without keys, such as a new watch mode node, adds no plain text to an archive that others encrypt."""

import pytest

from tierd.config.bucket import Encryption
from tierd.remote.errors import KeyMissing
from tierd.remote.format.segment.keyring import load_writer_key_ring


def test_upload_fails_once_the_archive_is_encrypted():
    ring, used = load_writer_key_ring(Encryption()), []
    ring.list_archive_keys = lambda: used
    assert ring.new_secret() is None
    used.append("key1")
    with pytest.raises(KeyMissing, match="encrypted with 'key1', but new data would be uploaded in plain text"):
        ring.new_secret()


def test_plain_text_can_be_chosen():
    ring = load_writer_key_ring(Encryption(active="none"))
    ring.list_archive_keys = lambda: ["key1"]
    assert ring.new_secret() is None
