"""Builds the schemas that tierd builds on first use, so that forked processes do not each repeat that."""

import gc

from tierd.remote.format.documents import DocumentCodec


def build_document_schemas() -> None:
    """Build the schema of every document whose module has been imported."""
    for candidate in gc.get_objects():
        if type(candidate) is DocumentCodec:
            assert candidate._validator is not None
