"""The control socket handler of `tierd erase`, and the completion of interrupted erasures. Event loop thread only.

An erasure is resolved to offsets and written to the journal. It is then recorded in the partitions' metadata objects
(heads), and only after that is anything deleted. Every step can be repeated, and the journal keeps the erasure until
nothing of it is left to retry.
"""

import asyncio
import logging
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial

from tierd.base.errors import Exit, TierdError, UsageError, exit_code_for
from tierd.base.files import Disk
from tierd.base.ids import Uuid
from tierd.base.retry import Backoff
from tierd.base.text import printable
from tierd.broker.broker import Broker
from tierd.broker.common.tasks import BackgroundTasks
from tierd.config.modes import mode_of
from tierd.config.state_files import ERASURES
from tierd.config.topic_precedence import is_internal
from tierd.daemon.control_socket import Progress, Request, Response
from tierd.daemon.erase.journal import EraseJournal
from tierd.daemon.erase.keys import KeyErasureOutcome, KeyErasures
from tierd.daemon.erase.local_logs import LocalLogs, plan_without_bucket, with_local_bytes
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.storage.format.file_names import is_topic
from tierd.tiering.erase.plan import (
    ErasePlan,
    EraseResult,
    EraseTarget,
    Erasure,
    Remainder,
    RemainderKind,
    TopicLiveness,
)
from tierd.tiering.interface.command_results import ProgressCallback

log = logging.getLogger(__name__)

_SEE_ERASE = "`tierd erase` shows what remains"
_BACKOFF = Backoff(1_000, 3_600_000)


class EraseCommand:
    """Runs one erasure at a time. Call `start` before the broker serves, and `close` before it stops.

    Keep `resume` running. *find_source_id* returns the id that a topic has in a mirror's source.
    """

    def __init__(
        self,
        broker: Broker,
        tierer: TiererClient | None,
        disk: Disk,
        find_source_id: Callable[[Uuid], Uuid | None] = lambda topic_id: None,
    ) -> None:
        """Raises StartRefused if the journal is corrupt."""
        self._broker = broker
        self._tierer = tierer
        self._journal = EraseJournal(broker.settings.state_dir / ERASURES, disk)
        self._local = LocalLogs(broker, disk) if mode_of(broker.settings).owns_logs else None
        self._unrecorded = set(self._journal.pending)
        """The erasures that may not be in the heads yet. Their topics are not uploaded meanwhile."""
        self._lock = asyncio.Lock()
        self._keys = None if self._local is None else KeyErasures(self._local, tierer, self._lock, find_source_id)
        self._tasks = BackgroundTasks()
        self._has_pending = asyncio.Event()
        self._reasons: dict[Erasure, str] = {}
        """What the last retry of each erasure has left."""
        for erasure in self._unrecorded:
            self._update_hold(erasure.topic)

    def list_warnings(self) -> list[str]:
        reasons = {str(one.target): self._reasons.get(one, _SEE_ERASE) for one in self._journal.pending}
        found = [f"the erasure of topic {topic} is not complete; {why}" for topic, why in sorted(reasons.items())]
        return found if self._keys is None else found + self._keys.list_warnings()

    async def start(self) -> None:
        if self._keys is not None:
            await self._keys.start()

    async def handle_request(self, request: Request, progress: Progress) -> Response:
        """Handle {topic, before_ms, keys, dry_run}. The erasure continues if the client disconnects."""
        name, before_ms = str(request["topic"]), request.get("before_ms")
        if not mode_of(self._broker.settings).writes_bucket:
            raise UsageError(
                "archive mode only reads the bucket; run `tierd erase` against the daemon that writes it, or against "
                "`tierd serve --recover --take-over` if there is none"
            )
        target = await self._resolve(name)
        if self._local is not None and is_internal(target.topic):
            raise UsageError(f"{target.topic} is an internal topic, which the broker needs; it cannot be erased")
        if request.get("keys") is not None:
            return await self._handle_keys(target, request, progress)
        if request.get("dry_run"):
            plans = await self._plan_with_displaced(target, before_ms, dry_run=True)
            unreachable = () if self._local is None else self._local.find_unreachable(target)
            return self._respond(target, before_ms, plans, unreachable, dry_run=True)
        work = self._erase(target, before_ms, lambda update: progress(asdict(update) | {"detail": ""}))
        return await self._tasks.run_shielded(work)

    async def _handle_keys(self, target: EraseTarget, request: Request, progress: Progress) -> Response:
        keys = list(dict.fromkeys(map(b64decode, request["keys"])))
        if self._keys is None or self._local is None:
            dry_run = bool(request.get("dry_run"))
            return await self._tasks.run_shielded(self._erase_keys_in_cluster(target, keys, progress, dry_run=dry_run))
        if request.get("dry_run"):
            plans = await self._plan_with_displaced(target, None, dry_run=True)
            return self._respond_to_keys(
                target, len(keys), plans, {}, self._local.find_unreachable(target), dry_run=True
            )
        work = self._erase_keys(self._keys, target, keys, lambda update: progress(asdict(update) | {"detail": ""}))
        return await self._tasks.run_shielded(work)

    async def _erase_keys_in_cluster(
        self, target: EraseTarget, keys: Sequence[bytes], progress: Progress, *, dry_run: bool
    ) -> Response:
        """Watch mode needs no journal, because every node follows the record in the bucket."""
        assert self._tierer is not None
        plan = await self._plan(target, None, dry_run=dry_run)
        call = m.erase_keys_in_cluster(target, plan, tuple(keys), dry=dry_run)
        result = await self._tierer.run_while_responsive(call, lambda count: progress({"awaited_partitions": count}))
        outcomes = {target: KeyErasureOutcome(result)}
        plans = {target: replace(plan, remainders=())}
        response = self._respond_to_keys(target, len(keys), plans, outcomes, (), dry_run=dry_run)
        if not dry_run:
            details = {"topic": target.topic, "keys": len(keys), "partitions": len(plan.partitions)}
            self._write_audit("erase", details, is_complete=response.exit is Exit.DONE)
        return response

    async def _erase_keys(
        self, erasures: KeyErasures, target: EraseTarget, keys: Sequence[bytes], report: ProgressCallback
    ) -> Response:
        release_uploads = partial(self._update_hold, target.topic)
        async with self._lock:
            try:
                self._update_hold(target.topic, is_planning=True)
                plans = await self._plan_with_displaced(target, None, dry_run=False)
                begun = {item: await erasures.begin(item, plan.partitions, keys) for item, plan in plans.items()}
                outcomes = {item: KeyErasureOutcome() for item in plans}
                try:
                    for item, erasure in begun.items():
                        await erasures.complete(
                            erasure, outcomes[item], plain_keys=keys, report=report, on_logs_erased=release_uploads
                        )
                except (TierdError, OSError) as error:
                    failure = _describe_interruption(target, error)
                    response = self._respond_to_keys(target, len(keys), plans, outcomes, [failure], dry_run=False)
                    return Response(response.result, _find_exit_code(error))
            except OSError as error:
                raise TierdError(f"cannot begin the erasure in topic {target}: {error}; repeat the command") from error
            finally:
                release_uploads()
        return self._respond_to_keys(target, len(keys), plans, outcomes, (), dry_run=False)

    def _respond_to_keys(
        self,
        target: EraseTarget,
        key_count: int,
        plans: Mapping[EraseTarget, ErasePlan],
        outcomes: Mapping[EraseTarget, KeyErasureOutcome],
        found: Iterable[Remainder],
        *,
        dry_run: bool,
    ) -> Response:
        partitions = []
        for planned, plan in plans.items():
            outcome = outcomes.get(planned, KeyErasureOutcome())
            found = (*found, *outcome.result.remainders)
            found += tuple(item for item in plan.remainders if dry_run or item.kind is RemainderKind.UNKNOWN_OBJECT)
            partitions += [
                {"topic": planned.topic, "topic_id": str(p.topic_id), "topic_state": plan.topics[p.topic_id]}
                | {"partition": p.partition, "erased_to": p.stop, "segments": outcome.result.segments.get(p.part, 0)}
                | {"bucket_records": outcome.result.records.get(p.part, 0)}
                | {"local_records": outcome.local_records.get(p.part, 0)}
                for p in plan.partitions
            ]
        bare = {planned: replace(plan, remainders=()) for planned, plan in plans.items()}
        response = self._respond(target, None, bare, found, dry_run=dry_run)
        assert isinstance(response.result, dict)
        return Response({**response.result, "keys": key_count, "partitions": partitions}, response.exit)

    async def _resolve(self, name: str) -> EraseTarget:
        """Read *name* as `NAME.TOPIC_ID` if it has that form, unless a topic has had exactly this name."""
        literal, with_id = EraseTarget(name), EraseTarget.parse_with_id(name)
        if not is_topic(name):
            if with_id is None:
                raise UsageError(f"{printable(name)!r} is not a topic name or NAME.TOPIC_ID; see `tierd ls`")
            return with_id
        if with_id is None or await self._has_files(literal):
            return literal
        if (
            self._tierer is not None
            and (await self._tierer.call_while_responsive(m.plan_erasure(literal, None, ()))).topics
        ):
            return literal
        return with_id

    async def _has_files(self, target: EraseTarget) -> bool:
        return self._local is not None and await self._local.has_files(target)

    async def _erase(self, target: EraseTarget, before_ms: int | None, report: ProgressCallback) -> Response:
        topic = target.topic
        async with self._lock:
            try:
                self._update_hold(topic, is_planning=True)
                requested_ms = self._broker.partitions.clock.now_ms()
                plans = await self._plan_with_displaced(target, before_ms, dry_run=False)
                erasures = [
                    Erasure(
                        topic=planned.topic,
                        topic_id=planned.topic_id,
                        before_ms=before_ms,
                        requested_ms=requested_ms,
                        partitions=plan.partitions,
                    )
                    for planned, plan in plans.items()
                ]
                await asyncio.to_thread(self._journal.add, *erasures)
                self._unrecorded = {*erasures, *self._unrecorded.intersection(self._journal.pending)}
            except OSError as error:
                raise TierdError(f"cannot begin the erasure of topic {topic}: {error}; repeat the command") from error
            finally:
                self._update_hold(topic)
            for erasure in erasures:
                self._audit("erase", erasure)
            try:
                results = [await self._complete(erasure, report) for erasure in erasures]
            except (TierdError, OSError) as error:
                failure = _describe_interruption(target, error)
                response = self._respond(target, before_ms, plans, [failure], dry_run=False)
                return Response(response.result, _find_exit_code(error))
            finally:
                self._has_pending.set()
            remainders = [remainder for result in results for remainder in result.remainders]
            remainders += (_describe_newly_displaced(item) for item in results[0].displaced if item not in plans)
            return self._respond(target, before_ms, plans, remainders, dry_run=False)

    async def _plan_with_displaced(
        self, target: EraseTarget, before_ms: int | None, *, dry_run: bool
    ) -> dict[EraseTarget, ErasePlan]:
        """Plan the erasure of *target*, and of each topic that keeps records which were displaced from it."""
        plans = {target: await self._plan(target, before_ms, dry_run=dry_run)}
        for displaced in plans[target].displaced:
            plans[displaced] = await self._plan(displaced, before_ms, dry_run=dry_run)
        return plans

    async def _plan(self, target: EraseTarget, before_ms: int | None, *, dry_run: bool) -> ErasePlan:
        local = () if self._local is None else await self._local.prepare(target, before_ms, dry_run=dry_run)
        if self._tierer is None:
            plan = plan_without_bucket(target.topic, before_ms, local)
        else:
            plan = await self._tierer.call_while_responsive(m.plan_erasure(target, before_ms, local))
        if not plan.partitions and not await self._has_files(target):
            raise UsageError(f"tierd has no data of a topic named {target}; check the name with `tierd ls`")
        return plan if self._local is None else self._local.with_live_topic(with_local_bytes(plan, local), target.topic)

    async def _complete(self, erasure: Erasure, report: ProgressCallback) -> EraseResult:
        """Run all steps of a journaled erasure, and return what remains. Raises TierdError, OSError."""
        tierer, result = self._tierer, EraseResult()
        if tierer is not None:
            await tierer.call_while_responsive(m.record_erasure(erasure))
        self._unrecorded.discard(erasure)
        self._update_hold(erasure.topic)
        local = [] if self._local is None else await self._local.erase(erasure)
        if tierer is not None:
            result = await tierer.run_while_responsive(m.erase_objects(erasure), report)
        remainders = [*local, *result.remainders]
        if result.is_settled and not any(map(_needs_retry, remainders)):
            await asyncio.to_thread(self._journal.remove, erasure)
            self._audit("erase finished", erasure, is_complete=not any(remainder.failed for remainder in remainders))
        return replace(result, remainders=tuple(remainders))

    async def resume(self) -> None:
        """Retry the journal's erasures until cancelled, with a backoff of up to an hour."""
        await asyncio.gather(self._resume_offsets(), *([] if self._keys is None else [self._keys.resume()]))

    async def _resume_offsets(self) -> None:
        delays_s = _BACKOFF.delays_s()
        while True:
            self._has_pending.clear()
            for erasure in self._journal.pending:
                await self._retry(erasure)
            try:
                async with asyncio.timeout(next(delays_s) if self._journal.pending else None):
                    await self._has_pending.wait()
            except TimeoutError:
                continue
            delays_s = _BACKOFF.delays_s()
            await asyncio.sleep(next(delays_s))

    async def _retry(self, erasure: Erasure) -> None:
        async with self._lock:
            if erasure not in self._journal.pending:
                return
            try:
                result = await self._complete(erasure, lambda _: None)
                reasons = [f"{r.where}: {r.detail}" for r in result.remainders if r.failed]
            except (TierdError, OSError) as error:
                reasons = [str(error)]
            if reasons:
                self._reasons[erasure] = printable(reasons[0])
                log.warning("an erasure is not complete: %s", reasons[0], extra={"topic": erasure.topic})

    async def close(self) -> None:
        """Abandon the erasure in progress. The next startup completes it."""
        await self._tasks.drain(0)

    def _update_hold(self, topic: str, *, is_planning: bool = False) -> None:
        if self._local is not None:
            is_held = is_planning or any(erasure.topic == topic for erasure in self._unrecorded)
            self._local.hold_uploads(topic, is_held=is_held)

    def _audit(self, event: str, erasure: Erasure, *, is_complete: bool = True) -> None:
        details = {"topic": erasure.topic, "before_ms": erasure.before_ms, "partitions": len(erasure.partitions)}
        if erasure.topic_id is not None:
            details["topic_id"] = str(erasure.topic_id)
        self._write_audit(event, details, is_complete=is_complete)

    def _write_audit(self, event: str, fields: Mapping[str, object], *, is_complete: bool) -> None:
        details = dict(fields) if is_complete else {**fields, "complete": False}
        log.info(event, extra=details)
        if (audit := self._broker.components.audit) is not None:
            audit.control_command(event, details)

    def _respond(
        self,
        target: EraseTarget,
        before_ms: int | None,
        plans: Mapping[EraseTarget, ErasePlan],
        found: Iterable[Remainder],
        *,
        dry_run: bool,
    ) -> Response:
        others = *_describe_other_topics(target, plans[target]), *self._describe_other_copies()
        planned_remainders = (remainder for plan in plans.values() for remainder in plan.remainders)
        remainders = list(dict.fromkeys((*found, *planned_remainders, *others)))
        remainders.sort(key=lambda remainder: not remainder.failed)
        is_complete = not any(remainder.failed for remainder in remainders)
        partitions = [
            {"topic_id": str(p.topic_id), "partition": p.partition, "erased_to": p.stop, "segments": p.segments}
            | {"bucket_bytes": p.bucket_bytes, "local_bytes": p.local_bytes, "topic_state": plan.topics[p.topic_id]}
            | {"topic": planned.topic, "in_wal": plan.is_in_wal}
            for planned, plan in plans.items()
            for p in plan.partitions
        ]
        result: dict[str, object] = {
            "topic": target.topic,
            "topic_id": None if target.topic_id is None else str(target.topic_id),
            "before_ms": before_ms,
            "dry_run": dry_run,
            "complete": is_complete,
        }
        result |= {"partitions": partitions, "remaining": [asdict(remainder) for remainder in remainders]}
        return Response(result, Exit.DONE if is_complete else Exit.FAILED)

    def _describe_other_copies(self) -> list[Remainder]:
        detail = "snapshots and backups of the disks, and anything that was consumed, exported or restored"
        found = [Remainder(kind=RemainderKind.BACKUPS, where="copies", detail=detail)]
        if self._tierer is not None:
            detail = (
                "a running `tierd archive` drops its cache at its next scan; a stopped or replaced host keeps its files"
            )
            found.insert(0, Remainder(kind=RemainderKind.OTHER_HOSTS, where="other hosts", detail=detail))
            detail = "replicas and backups of the bucket are not changed"
            found.insert(1, Remainder(kind=RemainderKind.BACKUPS, where="other buckets", detail=detail))
        if mode_of(self._broker.settings).mirrors_cluster:
            detail = "the source cluster keeps its records, and those that are not fetched yet will be archived"
            found.insert(0, Remainder(kind=RemainderKind.OTHER_HOSTS, where="source", detail=detail))
        return found


def _needs_retry(remainder: Remainder) -> bool:
    """Return whether repeating this erasure can remove *remainder*.

    Only a new erasure with a later end can delete a straddling segment.
    """
    return remainder.failed and not remainder.final and remainder.kind is not RemainderKind.STRADDLING


def _describe_interruption(target: EraseTarget, error: TierdError | OSError) -> Remainder:
    detail = f"the erasure was interrupted, and the daemon will retry it: {printable(str(error))}"
    return Remainder(kind=RemainderKind.UNCHECKED, where=str(target), detail=detail, failed=True)


def _find_exit_code(error: TierdError | OSError) -> Exit:
    return exit_code_for(error) if isinstance(error, TierdError) else Exit.FAILED


def _describe_newly_displaced(displaced: EraseTarget) -> Remainder:
    detail = "Kafka has truncated the topic during the erasure, and these records were kept; repeat the command"
    return Remainder(kind=RemainderKind.OTHER_TOPIC, where=displaced.topic, detail=detail, failed=True)


def _describe_other_topics(target: EraseTarget, plan: ErasePlan) -> list[Remainder]:
    found = []
    for topic_id, state in plan.topics.items():
        if not target.covers(topic_id):
            which = "other" if state is TopicLiveness.UNKNOWN else state
            detail = f"this {which} topic of the same name is not erased, and keeps any records that it has"
            where = str(EraseTarget(target.topic, topic_id))
            found.append(Remainder(kind=RemainderKind.OTHER_TOPIC, where=where, detail=detail))
    return found
