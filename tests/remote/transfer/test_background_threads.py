"""After `yield_cpu`, only METADATA work keeps the process's CPU priority."""

import os

from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.transfer.task_group import BACKGROUND_NICE


def read_nice():
    return os.getpriority(os.PRIO_PROCESS, 0)


def run(scheduler, priority, work=read_nice):
    with scheduler.group(priority) as tasks:
        return tasks.submit(work).result()


def test_threads_are_reused_only_for_their_own_kind_of_work():
    scheduler, normal = TransferScheduler(), read_nice()
    assert {run(scheduler, priority) for priority in Priority} == {normal}
    scheduler.yield_cpu()
    expected = dict.fromkeys(Priority, min(normal + BACKGROUND_NICE, 19)) | {Priority.METADATA: normal}
    for _ in range(20):
        assert {priority: run(scheduler, priority) for priority in Priority} == expected
    assert read_nice() == normal


def test_thread_that_inherits_the_low_priority_gets_no_later_metadata_work():
    scheduler, normal = TransferScheduler(), read_nice()
    scheduler.yield_cpu()
    for priority in (Priority.METADATA, Priority.BULK):
        nested = run(scheduler, Priority.BULK, lambda priority=priority: run(scheduler, priority))
        assert nested == min(normal + BACKGROUND_NICE, 19)
    assert {run(scheduler, Priority.METADATA) for _ in range(20)} == {normal}
