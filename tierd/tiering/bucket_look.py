"""The look at the bucket at each start, what its server can do; and once a day, too, what is set on it that hurts."""

import logging
from typing import TYPE_CHECKING

from tierd.base.errors import TierdError
from tierd.remote.facts import facts_of, warnings
from tierd.remote.open import Bucket
from tierd.remote.watched import WatchedStore
from tierd.tiering.state import TierState

if TYPE_CHECKING:
    from tierd.remote.probe import ProbeReport

log = logging.getLogger(__name__)


async def look_at_bucket(state: TierState) -> None:
    """Say what was found; the store itself is told what it must do without, `status` what to show."""
    try:
        await probe_bucket(state)
    except TierdError as error:
        log.warning("the bucket could not be probed: %s", error)


async def probe_bucket(state: TierState) -> bool:
    """As `look_at_bucket`; whether it has conditional writes. Raises TierdError."""
    found = await state.blocking(lambda: _probed(state.bucket))
    report = found.table()
    for what, there, otherwise in report:
        if there:
            log.info("bucket: %s: yes", what)
        else:
            log.warning("bucket: %s: no: %s", what, otherwise)
    state.notes = tuple(f"{what}: no: {otherwise}" for what, there, otherwise in report if not there)
    await look_at_settings(state)
    return found.one_writer


async def look_at_settings(state: TierState) -> None:
    """Lifecycle rules, versions, locks: somebody may set them at any time. The log has what was not there before."""
    bucket = state.bucket
    try:
        facts = await state.blocking(lambda: facts_of(bucket.store))
    except TierdError as error:
        log.warning("what is set on the bucket could not be read: %s", error)
        return
    if facts is not None:
        found = tuple(warnings(facts, bucket.keys.prefix))
        for line in found:
            if line not in state.set_there:
                log.warning("bucket: %s", line)
        state.set_there = found


def _probed(bucket: Bucket) -> "ProbeReport":
    """In a thread."""
    from tierd.remote.probe import probe  # brings boto3, which a directory does not need

    store = bucket.store.plain if isinstance(bucket.store, WatchedStore) else bucket.store
    return probe(store, bucket.keys.own_folder)
