"""What the control socket does for `tierd status`, `copy` and `evict`; results and progress as JSON values."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from tierd.base.errors import RemoteUnavailable, Usage
from tierd.broker.broker import Broker
from tierd.broker.status import status
from tierd.broker.unarchived import unarchived_partitions
from tierd.daemon.asking_verbs import AskingVerbs, conditions, fleet
from tierd.daemon.bucket_verbs import EXITS, BucketVerbs, Silent, unless
from tierd.daemon.failures import all_failures, export_failures
from tierd.daemon.user_verbs import UserVerbs
from tierd.remote.failures import printable
from tierd.storage import ballast
from tierd.tiering import messages as m
from tierd.tiering.link import TierLink
from tierd.tiering.verbs import Outcome, Report, VerbProgress, VerbResult, outcome_of, with_failures
from tierd.web.control import Handler, Progress, Request
from tierd.web.control import Outcome as Answer

_GRACE_S = 2.0


class Verbs:
    """Loop thread only."""

    def __init__(self, broker: Broker, link: TierLink | None, state_dir: Path) -> None:
        self._broker = broker
        self._link = link
        self._state_dir = state_dir

    def handlers(self) -> dict[str, Handler]:
        own: dict[str, Handler] = {"status": self._status, "copy": self._copy, "evict": self._evict}
        own |= {"keys": self._keys, "rotate keys": self._rotate}
        users = UserVerbs(self._broker.parts.users, self._broker.parts.audit)
        asking = AskingVerbs(self._broker, self._link, self._tiered)
        return {**own, **asking.handlers(), **users.handlers(), **BucketVerbs(self._tiered).handlers()}

    async def _status(self, request: Request, progress: Progress) -> Answer:
        document, (failures, added) = await asyncio.gather(
            status(self._broker.partitions, self._link), all_failures(self._broker, self._link)
        )
        assert isinstance(document["problems"], list)
        document["problems"] += [problem.row() for problem in added]
        document["failures"] = [failure.row() for failure in failures]
        bucket = await conditions(self._link, archive=self._broker.settings.is_archive)
        slowed = self._broker.parts.slow_disks.slowed()
        said = [f"{home.path} has little room: producers are slowed (tierd.disk.slow.bytes)" for home in slowed]
        if self._link is not None and self._link.trouble is not None:
            said.insert(0, self._link.trouble)
        return Answer(
            {**document, "trouble": "; ".join(said) or None, "bucket": bucket, "fleet": await fleet(self._link)}
        )

    async def _copy(self, request: Request, progress: Progress) -> Answer:
        link = self._tiered()
        if request.get("roll") and self._broker.settings.is_watch:
            raise Usage("Kafka closes its segments itself: segment.ms and segment.bytes of a topic say when")
        if request.get("dry_run"):
            roll = bool(request.get("roll"))
            await self._broker.housekeeping.catch_up()
            if roll:
                self._broker.housekeeping.tell_active()
            return _answer(await _unless(link.call(m.PlanCopy(roll)), lambda: link.heart.silence))
        if request.get("roll"):
            await self._broker.housekeeping.roll()
        await self._broker.housekeeping.catch_up()  # "all" includes what was closed a moment ago
        timeout_ms = request.get("timeout_ms")
        wait = bool(request.get("wait"))
        work = link.run_command(m.Copy(wait, timeout_ms), _reporter(progress))
        if wait:
            work = self._complete_copy(work)
        try:
            # The tierer keeps the time itself; one that hangs must not keep the verb.
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000 + _GRACE_S):
                return _answer(await _unless(work, lambda: link.heart.silence))
        except TimeoutError:
            return _answer(VerbResult(outcome=Outcome.TIMEOUT, detail="the tierer does not answer"))

    async def _complete_copy(self, copying: Coroutine[Any, Any, VerbResult]) -> VerbResult:
        """Add what the broker is responsible for: group and access files, and partitions hidden from the tierer."""
        result = await copying
        if result.outcome in (Outcome.DONE, Outcome.PINNED):
            errors = [await export.step() for export in self._broker.parts.exports]
            error = next(filter(None, (*errors, *export_failures(self._broker))), None)
            if error is not None:
                detail = f"consumer group offsets or ACLs are not in the bucket: {printable(str(error))}"
                outcome = outcome_of(error) if isinstance(error, Exception) else Outcome.FAILED
                result = replace(result, outcome=outcome, detail=detail)
            failures, _ = await all_failures(self._broker, self._link)
            return with_failures(replace(result, failures=()), failures)
        return with_failures(result, list(unarchived_partitions(self._broker.partitions)))

    async def _evict(self, request: Request, progress: Progress) -> Answer:
        link = self._tiered()
        if self._broker.settings.is_watch:
            raise Usage("what lies on this disk is Kafka's: its retention.ms and retention.bytes say when it goes")
        if not request.get("dry_run"):
            await asyncio.get_running_loop().run_in_executor(None, ballast.keep, self._state_dir)  # room to note it
        work = link.run_command(m.Evict(dry=bool(request.get("dry_run"))), _reporter(progress))
        return _answer(await _unless(work, lambda: link.trouble))

    async def _keys(self, request: Request, progress: Progress) -> Answer:
        rows = [
            {"id": one.key_id, "active": one.active, "file": one.file, "segments": one.segments, "bytes": one.bytes}
            | {"complete": one.complete}
            for one in await self._tiered().call(m.ListKeys())
        ]
        return Answer(rows)

    async def _rotate(self, request: Request, progress: Progress) -> Answer:
        link = self._tiered()
        work = link.run_command(m.RotateKeys(dry=bool(request.get("dry_run"))), _reporter(progress))
        return _answer(await _unless(work, lambda: link.heart.silence))

    def _tiered(self) -> TierLink:
        if self._link is None:
            raise Usage("this tierd runs without a bucket; start it with --remote URL")
        if self._broker.settings.is_archive:
            raise Usage("this is an archive: its bucket is only read, and nothing of it is on this disk")
        if not self._link.ready:
            raise RemoteUnavailable("the tierer is being started again; try again")
        return self._link


async def _unless(work: Coroutine[Any, Any, VerbResult], trouble: Callable[[], str | None]) -> VerbResult:
    """What *work* gives; it is given up when *trouble* has something to say: a verb never waits for who is silent."""
    try:
        return await unless(work, trouble)
    except Silent as silent:
        return VerbResult(outcome=Outcome.UNAVAILABLE, detail=str(silent))


def _reporter(progress: Progress) -> Report:
    def report(now: VerbProgress) -> None:
        progress(
            {
                "segments_done": now.segments_done,
                "segments": now.segments,
                "bytes_done": now.bytes_done,
                "bytes": now.bytes,
                "detail": "",
            }
        )

    return report


def _answer(result: VerbResult) -> Answer:
    left = [
        {
            "topic": row.topic,
            "partition": row.part.partition,
            "copied_to": row.copied_to,
            "reason": row.waiting.reason,
            "detail": row.waiting.detail,
        }
        for row in result.left
    ]
    planned = [
        {
            "topic": row.topic,
            "partition": row.part.partition,
            "start": row.start,
            "stop": row.stop,
            "segments": row.segments,
            "bytes": row.bytes,
        }
        for row in result.planned
    ]
    facts = {
        "outcome": str(result.outcome),
        "detail": result.detail,
        "segments": result.segments,
        "bytes": result.bytes,
    }
    failures = [failure.row() for failure in result.failures]
    return Answer({**facts, "left": left, "planned": planned, "failures": failures}, EXITS[result.outcome])
