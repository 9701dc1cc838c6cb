"""The transfer scheduler: the threads, request concurrency and memory that all bucket work of a process shares.

- Submit blocking bucket work with `group` or `run`, and choose its `Priority` by purpose: CONSUMER for a client's
  fetch, BULK for segment data. Do not create another thread pool for it.
- A task may wait for the tasks that it submits. A request holds a slot of the concurrency limit only during one
  attempt, so a `pieces` callback must not wait for another transfer.
- Reserve large buffers from `memory`, and never wait for memory while holding some. Prefer streaming from and to files
  (`FileRange`, `pieces`).
- Local work that status commands depend on runs in `asyncio.to_thread`, so that it does not queue behind requests
  during an outage.
"""
