"""What users do with an archive while a scenario runs: windowed reads, exports, restores, replays and group commits.

They check these guarantees, in addition to those of `checker`:

8. A read, an export, a restore or a replay has exactly the selected records, in order and once, however often it was
   interrupted.
9. A recovery to a time has no part of a transaction without the rest. A consistent one lacks nothing before its cut.
10. Group offsets reach the archive, and after a restore or a replay no group skips a record that it has not read.
"""

import random
from contextlib import contextmanager, suppress
from functools import partial

from simulation import kafka_client
from simulation.group_commits import GroupCommits
from simulation.kernel import Violation, kernel
from simulation.promotion_output import GroupOutput, list_rewound
from simulation.reads.cat import check_cat
from simulation.reads.export import check_export
from simulation.reads.frozen_archive import FrozenArchive
from simulation.reads.replay import Replay
from simulation.reads.restore import Restore
from simulation.reads.searches import check_searches
from simulation.target import clients

_GROUPS_INTERVAL_MS = 5_000
_GROUPS_ATTEMPTS = 8


class Operations:
    """Create it before the first daemon of *scenario* starts, and after its Kafka model is connected."""

    def __init__(self, scenario):
        self._scenario = scenario
        self._cluster = getattr(scenario, "cluster", None)
        seed = scenario.rng.random()
        self._rng = random.Random(seed)
        self._search_rng = random.Random(f"searches {seed}")
        self._used = []
        """The archives with which `use_archive` has started."""
        self._commits = GroupCommits(self._rng, scenario.nodes, self._cluster)
        self._output = GroupOutput(self._cluster)
        self._reports = None
        """The node reports at the last restore that concerned a new partition."""
        # Kafka's snapshots also name new partitions, so frequent ones would hide a mirror's slow metadata refresh.
        refresh_ms = scenario.nodes[0].settings.get("mirror.refresh.interval.ms", 0)
        self._groups_interval_ms = max(_GROUPS_INTERVAL_MS, refresh_ms)
        for node in scenario.nodes:
            node.settings.setdefault("remote.groups.interval.ms", self._groups_interval_ms)
        clients.connect()

    def start(self, repeat):
        """Return the actors. *repeat* is that of `Hosts`."""
        actors = [repeat(1, self.commit), repeat(15, self.use_archive)]
        return actors if self._cluster is None else [*actors, repeat(2, self._restore_before_new_partition)]

    def finish(self, owner=None):
        """Run each kind of operation on the final archive. In own mode, *owner* is the daemon that has the bucket."""
        archive = self._archive_last_commits(owner)
        if not archive.topics:
            return
        for operation in (self._cat, self._export):
            operation(archive, lambda: archive)
        has_cut = self._cluster is not None and owner is None
        for is_consistent in (False, has_cut):
            Restore(archive, self._rng, self._commits, is_consistent=is_consistent, has_until=not is_consistent).check()
            Replay(archive, self._rng, self._commits, lambda: archive, is_consistent=is_consistent).check()
        check_searches([*self._used[-2:], archive], self._search_rng, self._commits, rounds=1)

    def use_series(self, archives):
        """Run many operations on copies of one bucket. An export or a replay resumes on the later *archives*."""
        archives = [archive for archive in archives if archive.topics]
        for operation in [self._cat, self._export] * 3 + [self._replay] * 2 + [self._restore] * 7:
            later = iter(archives[self._rng.randrange(len(archives)) :])
            operation(next(later), partial(next, later, archives[-1]))
        check_searches(archives, self._search_rng, self._commits, rounds=3)

    def freeze(self):
        scenario = self._scenario
        archive = FrozenArchive(scenario.bucket, scenario.ledger, scenario.checker.topic_of, self._rng)
        if any(archive.bucket.store.list("tierd/wal/")):
            kernel.count("archive with a WAL")
        if any(key.startswith("tierd/partitions/") for key in archive.bucket.keys(".zst")):
            kernel.count("archive with head pages")
        return archive

    def use_archive(self):
        archive = self.freeze()

        def advance():
            nonlocal archive
            if self._rng.random() < 0.6 and not self._scenario.is_stopping:
                kernel.sleep(self._rng.uniform(1, 10))
                archive = self.freeze()
            return archive

        if archive.topics:
            self._used.append(archive)
            operations = [self._cat, self._export, self._restore, self._replay]
            self._rng.choices(operations, [2, 1, 3, 2])[0](archive, advance)

    def _choose_topic(self, archive):
        weights = [1 + sum(map(len, topic.offsets.values())) for topic in archive.topics]
        return self._rng.choices(archive.topics, weights)[0]

    def _cat(self, archive, _):
        for _ in range(5):
            check_cat(self._choose_topic(archive), self._rng)

    def _export(self, archive, advance):
        check_export(self._choose_topic(archive), self._rng, advance)

    def _restore(self, archive, _):
        kinds = [{}, {"has_until": True}, {"has_until": True}, {"has_offsets": True}]
        if self._cluster is not None:
            kinds += [{"is_consistent": True}] * 4 + [{"is_consistent": True, "has_until": True}] * 2
        Restore(archive, self._rng, self._commits, **self._rng.choice(kinds)).check()

    def _restore_before_new_partition(self):
        """Restore at each new recovery point, while a transaction is committed in a partition that has no head."""
        store = self._scenario.bucket.store
        heads = [info.key.split("/") for info in store.list("tierd/partitions/")]
        known = {(folder[:-23], name) for _, _, folder, name, *_ in heads}
        new = (one for one in self._cluster.partitions if (one.topic.name, f"{one.number}.json") not in known)
        if not any(item.transaction and item.is_committed for one in new if one.number for item in one.written):
            return
        reports = [store.get(info.key) for info in store.list("tierd/nodes/")]
        if reports and reports != self._reports and (archive := self.freeze()).topics:
            self._reports = reports
            kernel.count("restore --consistent before a new partition is known")
            Restore(archive, self._rng, self._commits, is_consistent=True).check()

    def _replay(self, archive, advance):
        is_consistent = self._cluster is not None and self._rng.random() < 0.4
        Replay(archive, self._rng, self._commits, advance, is_consistent=is_consistent).check()

    # --- consumer groups ---------------------------------------------------------------------------------------------
    @contextmanager
    def checking_promotion(self, node):
        """After the body has promoted the mirror *node*, no group may skip input or go back without a report."""
        before = self.freeze()
        yield
        status, after = node.observe(), self.freeze()
        served = {row["topic_id"] for row in status["partitions"]}
        rewound = list_rewound(node) if status["warnings"] else ()
        starts = {(row["topic_id"], row["partition"]): row["log_start"] for row in status["partitions"]}
        for (group, topic_id, partition), archived in before.group_offsets.items():
            if topic_id in served and partition in (offsets := getattr(before.find(topic_id), "offsets", ())):
                topic = after.find(topic_id)
                offset = kafka_client.committed_offset(node, group, topic.name, partition)
                is_rewound = (group, f"{topic.name}-{partition}") in rewound
                where = f"the promoted mirror gives {group} offset {offset} in {topic}-{partition}"
                if offset is None or (offset < min(archived, offsets[partition].stop) and not is_rewound):
                    raise Violation(f"10: {where}, but the archive had {archived}")
                passed = [record for record in topic.read().records[partition] if record.offset < offset]
                self._commits.require_read(where, group, topic, partition, passed)
                if offset > starts[topic_id, partition]:
                    self._output.require_present(where, group, (topic, partition, offset), after, served)
                kernel.count("promotion: earlier group offset" if is_rewound else "promotion: group offset")

    def _commit_in_kafka(self, partition, group):
        offset = self._commits.commit_in_kafka(partition, group)
        self._output.add_commit(group, partition, offset)
        return offset

    def commit(self):
        rng, scenario = self._rng, self._scenario
        if self._cluster is not None:
            self._commit_in_kafka(rng.choice(self._cluster.partitions), rng.choice(GroupCommits.GROUPS))
        elif nodes := [node for node in scenario.nodes if node.is_ready]:
            topic = rng.choice(list(scenario.ledger.topics))
            with suppress(OSError):
                self._commits.commit_on(rng.choice(nodes), topic, rng.randrange(scenario.ledger.topics[topic]))

    def _archive_last_commits(self, owner):
        """Commit in every partition, and return the first archive that has these offsets."""
        commits, expected = self._commits, {}
        for group in commits.GROUPS:
            for topic in self.freeze().topics if owner else ():
                for partition in topic.offsets if "." not in topic.name else ():
                    with suppress(OSError):  # the archive of a mirror also has topics that its source has deleted
                        expected[group, topic.name, partition] = commits.commit_on(owner, topic.name, partition, group)
            for partition in () if owner else self._cluster.partitions:
                expected[group, partition.topic.name, partition.number] = self._commit_in_kafka(partition, group)
        for _ in range(_GROUPS_ATTEMPTS):
            kernel.sleep(self._groups_interval_ms / 1000 + 5)
            archive = self.freeze()
            names = {topic.id: topic.name for topic in archive.topics}
            found = {(group, names.get(id_), number): at for (group, id_, number), at in archive.group_offsets.items()}
            lacking = {
                place: at for place, at in expected.items() if place[1] in names.values() and found.get(place) != at
            }
            if not lacking:
                return archive
        raise Violation(f"10: the archive lacks the group offsets {lacking}; it has {found}")
