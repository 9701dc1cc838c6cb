"""Carries out `tierd erase --key`, and keeps its records erased (remote/PROTOCOLS.md, "Erasing keys").

An erasure is written to the journal and to the bucket, and stays in both. It is then applied to the local logs, so
that no later upload or WAL object has the records, and last to the bucket. Every step can be repeated. A start compares
the journal, the bucket and the partitions' directories, and repeats what one of them lacks. Event loop thread only.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.retry import Backoff
from tierd.base.text import printable
from tierd.config.modes import mode_of
from tierd.config.state_files import KEY_ERASURES
from tierd.daemon.erase.journal import KeyErasureJournal
from tierd.daemon.erase.local_keys import LocalKeys
from tierd.daemon.erase.local_logs import LocalLogs
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.remote.format.key_erasures import ErasureEnd, KeyErasure, OriginalEnd
from tierd.remote.format.views import ClaimState
from tierd.storage.log.log import Log
from tierd.tiering.erase.key_records import hash_keys
from tierd.tiering.erase.plan import ErasedPartition, EraseTarget, KeyEraseResult
from tierd.tiering.interface.command_results import ProgressCallback

log = logging.getLogger(__name__)

_BACKOFF = Backoff(1_000, 3_600_000)
_COMPARE_BACKOFF = Backoff(1_000, 10_000)
_START_WAIT_S = 30.0
_START_ATTEMPTS = 2
_CLAIM_POLL_S = 1.0


def _fit_end(end: ErasureEnd, local_log: Log, epoch: int) -> ErasureEnd:
    """Lower the end if the log has lost its last offsets, which new records will get, and raise it if they are back."""
    if local_log.log_end < end.stop:
        return replace(end, stop=local_log.log_end, original=end.original or OriginalEnd(stop=end.stop, epoch=epoch))
    if end.original is None or (earlier := local_log.epoch_end(end.original.epoch - 1)) is None:
        return end
    return replace(end, stop=max(end.stop, min(end.original.stop, earlier[1])))


@dataclass(slots=True)
class KeyErasureOutcome:
    """What an attempt has done so far."""

    result: KeyEraseResult = field(default_factory=KeyEraseResult)
    local_records: dict[PartitionId, int] = field(default_factory=dict)


class KeyErasures:
    """Call `start` before the broker serves, and keep `resume` running. *lock* excludes other erasures."""

    def __init__(
        self,
        logs: LocalLogs,
        tierer: TiererClient | None,
        lock: asyncio.Lock,
        find_source_id: Callable[[Uuid], Uuid | None],
    ) -> None:
        """Raises StartRefused if the journal is corrupt."""
        self._broker = logs.broker
        self._local = LocalKeys(logs, find_source_id)
        self._tierer = tierer
        self._lock = lock
        self._journal = KeyErasureJournal(logs.broker.settings.state_dir / KEY_ERASURES, logs.disk)
        self._is_compared = tierer is None
        self._has_pending = asyncio.Event()
        self._reasons: dict[Uuid, str] = {}

    def list_warnings(self) -> list[str]:
        reasons = {item.topic: self._reasons.get(item.erasure_id, "it is in progress") for item in self._list_pending()}
        return [
            f"the erasure of keys in topic {topic} is not complete; {why}" for topic, why in sorted(reasons.items())
        ]

    def _list_pending(self) -> list[KeyErasure]:
        return [erasure for erasure in self._journal.erasures if not erasure.is_complete]

    def _list_erasures(self, topic: str) -> list[KeyErasure]:
        return [erasure for erasure in self._journal.erasures if erasure.topic == topic]

    async def begin(
        self, target: EraseTarget, partitions: Iterable[ErasedPartition], keys: Iterable[bytes]
    ) -> KeyErasure:
        """Add an erasure to the journal. Hold the lock. Raises TierdError and OSError."""
        await self._compare()
        salt, digests = hash_keys(target.topic, keys, self._journal.erasures)
        find_source_id = self._local.find_source_id
        erasure = KeyErasure(
            erasure_id=Uuid(os.urandom(16)),
            topic=target.topic,
            topic_id=target.topic_id,
            requested_ms=self._broker.partitions.clock.now_ms(),
            ends=tuple(
                ErasureEnd(
                    topic_id=p.topic_id, partition=p.partition, stop=p.stop, source_id=find_source_id(p.topic_id)
                )
                for p in partitions
            ),
            salt=salt,
            digests=digests,
        )
        await self._save(erasure)
        self._has_pending.set()
        self._audit("erase", erasure)
        return erasure

    async def complete(
        self,
        erasure: KeyErasure,
        outcome: KeyErasureOutcome,
        *,
        plain_keys: Sequence[bytes] = (),
        report: ProgressCallback = lambda _: None,
        on_logs_erased: Callable[[], None] = lambda: None,
    ) -> None:
        """Run all steps of a journaled erasure. Hold the lock. Raises TierdError and OSError."""
        tierer = self._tierer
        removed = await self._local.erase_logs(erasure.topic, self._list_erasures(erasure.topic))
        outcome.local_records = {partition.id: count for partition, count in removed.items()}
        on_logs_erased()
        local = await self._local.erase_files(erasure)
        if tierer is not None:
            await tierer.call_while_responsive(m.record_key_erasure(erasure))
            outcome.result = await tierer.run_while_responsive(m.erase_keys(erasure, tuple(plain_keys)), report)
        outcome.result = result = replace(outcome.result, remainders=(*local, *outcome.result.remainders))
        failures = [item for item in result.remainders if item.failed]
        if failures:
            self._reasons[erasure.erasure_id] = printable(f"{failures[0].where}: {failures[0].detail}")
        if result.is_settled and all(item.final for item in failures):
            erasure = replace(erasure, is_complete=True)
            if tierer is not None:
                await tierer.call_while_responsive(m.record_key_erasure(erasure))
            await self._save(erasure)
            self._audit("erase finished", erasure, is_complete=not failures)

    async def start(self) -> None:
        """Erase the records that have returned to the local logs, before a client can read them."""
        for _ in range(_START_ATTEMPTS):
            try:
                await self._erase_returned()
                return
            except (TierdError, OSError) as error:  # `resume` repeats it
                log.warning("cannot apply the erasures of keys yet: %s", error)
                await asyncio.sleep(_CLAIM_POLL_S)

    async def _erase_returned(self) -> None:
        await self._reopen_outdated()
        try:
            if self._tierer is not None and self._tierer.claim.state is ClaimState.HELD:
                with suppress(TimeoutError):
                    await self._compare(_START_WAIT_S)
            if self._is_compared:
                await self._fit_ends()
        finally:
            for topic in sorted({erasure.topic for erasure in self._list_pending()}):
                await self._local.erase_logs(topic, self._list_erasures(topic))

    async def _compare(self, timeout_s: float | None = None) -> None:
        """Merge the bucket's records into the journal, once. What either lacks or has incomplete is repeated."""
        if self._is_compared or self._tierer is None:
            return
        async with asyncio.timeout(timeout_s):
            records = await self._tierer.call_while_responsive(m.read_key_erasures())
        stored = {item.erasure_id: item for item in records}
        changed = []
        for erasure in self._journal.erasures:
            other = stored.pop(erasure.erasure_id, None)
            if erasure.is_complete and (other is None or not other.is_complete):
                changed.append(replace(erasure, is_complete=False))
        for erasure in stored.values():  # this state directory may be from before the erasure
            changed.append(
                replace(erasure, is_complete=erasure.is_complete and not await self._has_remainders(erasure))
            )
        await self._save(*changed)
        await self._reopen_outdated()
        self._is_compared = True

    async def _reopen_outdated(self) -> None:
        """Repeat the erasures whose records a local log or a quarantined file may have again."""
        self._inform_logs()
        for topic in sorted({erasure.topic for erasure in self._journal.erasures}):
            erasures = self._list_erasures(topic)
            partitions = [item for item in self._local.logs.list_partitions(topic) if not item.is_gone]
            if not any(self._local.is_outdated(partition, erasures) for partition in partitions):
                continue
            # A log without the records, such as that of a new host, only needs to be marked.
            reopened = [erasure for erasure in erasures if await self._has_remainders(erasure)]
            if await self._local.have_keys(partitions, erasures):
                reopened = erasures
            await self._save(*(replace(erasure, is_complete=False) for erasure in reopened))
            if not reopened:
                await self._local.erase_logs(topic, erasures)

    async def _has_remainders(self, erasure: KeyErasure) -> bool:
        return any(item.failed for item in await self._local.erase_files(erasure))

    async def _fit_ends(self) -> None:
        if mode_of(self._broker.settings).mirrors_cluster:
            return
        manager = self._broker.partitions
        for erasure in self._journal.erasures:
            served = ((end, None if end.part in manager.waiting else manager.by_id(end.part)) for end in erasure.ends)
            ends = tuple(
                end if found is None or found.is_gone else _fit_end(end, found.log, manager.epoch)
                for end, found in served
            )
            if ends != erasure.ends:
                await self._save(replace(erasure, ends=ends, is_complete=False))

    async def resume(self) -> None:
        """Retry the incomplete erasures until cancelled, with a backoff of up to an hour."""
        await self._compare_when_claimed()
        while True:
            self._has_pending.clear()
            delays_s = _BACKOFF.delays_s()
            while self._list_pending() and not self._has_pending.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(next(delays_s)):
                        await self._has_pending.wait()
                await self._retry()
            await self._has_pending.wait()

    async def _compare_when_claimed(self) -> None:
        delays_s = _COMPARE_BACKOFF.delays_s()
        while self._tierer is not None and not self._is_compared:
            if self._tierer.claim.state is not ClaimState.HELD:
                await asyncio.sleep(_CLAIM_POLL_S)
                continue
            try:
                async with self._lock:
                    await self._compare()
            except (TierdError, OSError) as error:
                log.info("cannot read the erasures of keys from the bucket yet: %s", error)
                await asyncio.sleep(next(delays_s))

    async def _retry(self) -> None:
        async with self._lock:
            for erasure in self._list_pending():
                try:
                    await self.complete(erasure, KeyErasureOutcome())
                except (TierdError, OSError) as error:
                    self._reasons[erasure.erasure_id] = printable(str(error))
            for erasure in self._list_pending():
                if (reason := self._reasons.get(erasure.erasure_id)) is not None:
                    log.warning("an erasure is not complete: %s", reason, extra={"topic": erasure.topic})

    async def _save(self, *erasures: KeyErasure) -> None:
        if erasures:
            await asyncio.to_thread(self._journal.put, *erasures)
            self._inform_logs()

    def _inform_logs(self) -> None:
        for erasure in self._journal.erasures:
            for partition in self._local.logs.list_partitions(erasure.topic):
                if partition.log.compaction.erased_keys_to < (stop := self._local.find_stop(partition, erasure)):
                    partition.log.compaction.erased_keys_to = stop
                    partition.notify_tierer(self._broker.tier)
        self._broker.components.mirrored_logs.set_erased_keys(
            lambda partition: self._local.select_keys(partition, self._list_erasures(partition.name.topic))
        )

    def _audit(self, event: str, erasure: KeyErasure, *, is_complete: bool = True) -> None:
        details = {"topic": erasure.topic, "keys": len(erasure.digests), "partitions": len(erasure.ends)}
        if not is_complete:
            details["complete"] = False
        log.info(event, extra=details)
        if (audit := self._broker.components.audit) is not None:
            audit.control_command(event, details)
