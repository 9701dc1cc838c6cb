"""Evidence that tierd, and no other client, replaced a version of an object (PROTOCOLS.md, "Old versions"). No I/O.

A conditional write names the ETag that it replaces. A copy of an old version still names its old predecessor, so it
does not fit the version that it overwrites. This detects mistakes, but not a client that forges the evidence.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

_METADATA_NAME = "tierd-replaces"
_NO_PREDECESSOR = "none"


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionLink:
    """The link from a version to its predecessor. A head has it as a field, and other objects as user metadata."""

    replaced_etag: str | None = None
    """Without quotes. None if the key did not exist."""
    digest: str | None = None
    """In a head, a rolling hash of the ETags of all its predecessors. None if it replaced no readable head."""

    def names(self, etag: str) -> bool:
        """Return whether the write replaced a version with *etag*."""
        return self.replaced_etag == etag.strip('"')


def start_chain(replaced_etag: str | None) -> VersionLink:
    """Return the link of a head that replaces a corrupt one, or none."""
    return VersionLink(replaced_etag=replaced_etag and replaced_etag.strip('"'))


def extend_chain(previous: VersionLink | None, replaced_etag: str) -> VersionLink:
    """Return the link of a head that replaces a readable one, whose link is *previous*."""
    etag = replaced_etag.strip('"')
    text = f"{(previous and previous.digest) or ''} {etag}"
    return VersionLink(replaced_etag=etag, digest=hashlib.blake2b(text.encode(), digest_size=8).hexdigest())


def find_unlinked(etags: Sequence[str], read_link: Callable[[int], VersionLink | None]) -> list[int]:
    """Return, in ascending order, each index whose head is not proven to be tierd's successor of the one before.

    *etags* are those of a head's versions, oldest first, with "" for a delete marker. *read_link* returns the link at
    an index, or None for a marker, a corrupt head or a head without a link. It should cache its results. An intact
    chain needs two reads, and each break a bisection.
    """

    def bisect(first: int, last: int) -> Iterator[int]:
        first_link, last_link = read_link(first), read_link(last)
        if last_link is not None and _follow(first_link, etags[first : last + 1]) == last_link:
            return
        if last == first + 1 or (first_link is None and last_link is None):
            yield from range(first + 1, last + 1)
        else:
            middle = (first + last) // 2
            yield from bisect(first, middle)
            yield from bisect(middle, last)

    return list(bisect(0, len(etags) - 1)) if len(etags) > 1 else []


def _follow(link: VersionLink | None, etags: Sequence[str]) -> VersionLink | None:
    """Return the link that the last of *etags* has if tierd wrote them all. The first has *link*."""
    for etag, next_etag in pairwise(etags):
        if etag != next_etag:  # a retried PUT can store the same bytes twice
            link = extend_chain(link, etag)
    return link


def to_link_metadata(replaced_etag: str | None) -> dict[str, str]:
    """Return the user metadata of a conditional write. *replaced_etag* is None if it creates the key."""
    return {_METADATA_NAME: (replaced_etag or _NO_PREDECESSOR).strip('"')}


def parse_link_metadata(metadata: Mapping[str, str] | None) -> VersionLink | None:
    """Return None for an unconditional write, one of release 0.2.0, or a copy that has lost its user metadata."""
    etag = (metadata or {}).get(_METADATA_NAME)
    return None if etag is None else VersionLink(replaced_etag=None if etag == _NO_PREDECESSOR else etag)
