"""Builds the watch mode archive of a cluster in which topics were deleted and created again around the cut."""

from dataclasses import replace

from kit.builders.watch_archive import START_MS, WatchArchive

CUT_MS = START_MS + 60_000
ORDERS_SETTINGS = {"retention.ms": str(10**13), "message.timestamp.type": "LogAppendTime"}


class RoutineArchive(WatchArchive):
    """
    | Topic     | History                                           | Records at the cut |
    |-----------|---------------------------------------------------|--------------------|
    | orders    | live                                              | 3                  |
    | temporary | deleted before the cut                            | none               |
    | late      | deleted after the cut                             | 1                  |
    | staging   | created again before the cut; it had 2 records    | 1                  |
    | reused    | created again after the cut                       | 2                  |
    """

    def __init__(self, folder):
        super().__init__(folder)
        self.earlier = {}
        """The logs of the deleted topics, by name."""
        self._deleted = []
        self._write("temporary", 1, START_MS)
        self._write("staging", 2, START_MS)
        self._write("reused", 2, START_MS)
        self._write("late", 1, START_MS)
        self._write("orders", 1, START_MS)
        self.logs["orders"].data(START_MS + 1)
        self.upload()
        self.logs["orders"].data(START_MS + 2)
        self.upload()
        self.report(2, reused=CUT_MS + 1_000, late=CUT_MS + 1_000)
        for name, deleted_ms in (("temporary", -30_000), ("staging", -30_000), ("reused", 5_000), ("late", 5_000)):
            self._delete(name, CUT_MS + deleted_ms)
        self._write("staging", 1, CUT_MS - 20_000)
        self._write("reused", 1, CUT_MS + 6_000)
        live = (self.settings_of(name, ORDERS_SETTINGS if name == "orders" else {}) for name in self.logs)
        self.put_settings(*self._deleted, *live)
        self.commit(CUT_MS - 10_000, orders=1)
        self.report(1, orders=CUT_MS, staging=CUT_MS + 10_000, reused=CUT_MS + 10_000)

    def lose_second_segment(self, name):
        log = self.logs[name]
        self.put_head(log)
        keys = [info.key for info in self.store.list(self.keys.topic_folder(name, log.topic_id))]
        self.store.delete([key for key in keys if f"/{1:020}-" in key and key.endswith(".log")])

    def _write(self, name, records, created_ms):
        log = self.add_topic(name, created_ms=created_ms)
        for _ in range(records):
            log.data(created_ms)
        self.upload()

    def _delete(self, name, deleted_ms):
        self._deleted.append(replace(self.settings_of(name, {}), deleted_ms=deleted_ms))
        self.earlier[name] = self.logs.pop(name)
