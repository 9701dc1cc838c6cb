"""Validates large batches off the event loop, and appends them in arrival order.

While a batch is being validated, later batches for its partition queue behind it. A received batch is appended even if
its client has disconnected, which an acks=0 producer may do immediately.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from tierd.base.errors import TierdError
from tierd.broker.common.ports import BatchValidator
from tierd.broker.partitions.partition import Partition
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.log.record_validation import (
    RecordChecks,
    RecordValidator,
    ValidationDeferred,
    ValidationResult,
    validate_batch_bytes,
    validate_records_inline,
)

MAX_QUEUED_BYTES: Final = 64 * 1024 * 1024
"""Total size of the queued batches. A single batch may exceed it."""

type Append[_Result] = Callable[[memoryview, RecordValidator], Coroutine[Any, Any, _Result]]
"""Appends a batch with the given record validator. If it raises ValidationDeferred, it is called again."""


class AppendQueueFull(TierdError):
    """The queue is at its size limit. The producer can retry."""


class ThreadValidator:
    """Validates batches in a thread. It needs no worker process, but competes with the event loop for the GIL."""

    async def validate(self, batch: memoryview, rules: RecordChecks) -> ValidationResult:
        return await asyncio.to_thread(validate_batch_bytes, batch, rules)

    async def close(self) -> None:
        """Nothing to close."""


class DeferredAppendQueue[Result]:
    """Queues batches that await validation, and appends each partition's in arrival order. Event loop thread only."""

    def __init__(self, validator: BatchValidator) -> None:
        self._validator = validator
        self.last: dict[Partition, asyncio.Task[Result]] = {}
        """The last queued batch of each partition that has any. New batches must wait for it."""
        self._tasks: set[asyncio.Task[Result]] = set()
        self._queued_bytes = 0

    def put(
        self, partition: Partition, batch: memoryview, rules: RecordChecks | None, append: Append[Result]
    ) -> asyncio.Future[Result]:
        """Queue a copy of *batch*: validate it against *rules*, if given, and *append* it after the earlier batches.

        Raise AppendQueueFull. The caller need not await the returned future.
        """
        if self._queued_bytes and self._queued_bytes + len(batch) > MAX_QUEUED_BYTES:
            raise AppendQueueFull(f"{self._queued_bytes} bytes of batches are waiting for validation; retry later")
        self._queued_bytes += len(batch)
        copy = memoryview(bytearray(batch))
        task = asyncio.create_task(self._run(copy, rules, self.last.get(partition), append))
        self.last[partition] = task
        self._tasks.add(task)
        task.add_done_callback(lambda done: self._on_done(partition, done, len(copy)))
        result = asyncio.shield(task)
        result.add_done_callback(_report_unexpected)
        return result

    async def _run(
        self,
        batch: memoryview,
        rules: RecordChecks | None,
        previous: asyncio.Task[Result] | None,
        append: Append[Result],
    ) -> Result:
        validate: RecordValidator = validate_records_inline
        try:
            if rules is not None:
                validate = _cached_verdict(rules, await self._validator.validate(batch, rules))
        finally:
            if previous is not None:
                await asyncio.wait({previous})
        while True:
            try:
                return await append(batch, validate)
            except ValidationDeferred as error:  # It was queued only for ordering, or the settings have changed.
                validate = _cached_verdict(error.look, await self._validator.validate(batch, error.look))

    def _on_done(self, partition: Partition, task: asyncio.Task[Result], size_bytes: int) -> None:
        self._queued_bytes -= size_bytes
        self._tasks.discard(task)
        if self.last.get(partition) is task:
            del self.last[partition]

    async def close(self) -> None:
        """Wait until all queued batches are appended, then close the validator."""
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._validator.close()


def _report_unexpected[Result](result: asyncio.Future[Result]) -> None:
    """Report unexpected errors, even if the client has disconnected."""
    error = None if result.cancelled() else result.exception()
    if error is not None and not isinstance(error, (TierdError, OSError)):
        result.get_loop().call_exception_handler({"message": "an append failed", "exception": error})


def _cached_verdict(validated_rules: RecordChecks, verdict: ValidationResult) -> RecordValidator:
    def validate(batch: memoryview, header: BatchHeader, rules: RecordChecks) -> ValidationResult:
        if rules != validated_rules:
            raise ValidationDeferred(rules)
        return verdict

    return validate
