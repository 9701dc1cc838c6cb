"""Guarantees 15 and 16. The reference is the same command on a copy that is built from the bucket's journal."""

from simulation.kernel import Violation, kernel
from simulation.versions.commands import Result, read_bucket
from simulation.versions.needed_versions import AGE_GUARD_MS, list_harmful_writes
from simulation.wal import objects

_DAMAGE_MARGIN_MS = 300_000
"""The manual promises that a purge keeps the archive from this long before damage."""


class AsOfChecker:
    def __init__(self, bucket, ledger):
        self._bucket = bucket
        self._store = bucket.store
        self._ledger = ledger
        self.commands = [*(("cat", topic) for topic in ledger.topics), ("restore",), ("groups",)]

    def find_intact_ms(self):
        """Return the last time before any foreign write."""
        return next((write.listed_ms - 1 for write in self._store.journal if write.is_foreign), kernel.now_ms)

    def check_time(self, words, time_ms):
        result = read_bucket(self._bucket, *words, "--as-of", time_ms)
        self._compare_with_reference(result, words, time_ms)
        if not result.is_refused and time_ms <= self.find_intact_ms():
            self._require_archived(result, time_ms, time_ms)

    def check_suggestion(self, words):
        """Run a command on the current objects and, if it fails, the one that it prints."""
        failed = read_bucket(self._bucket, *words)
        if failed.exit_code == 0:
            return
        if (suggestion := failed.find_suggestion()) is None:
            if lacking := self._list_lacking(failed, self.find_intact_ms(), kernel.now_ms):
                raise Violation(f"16: {lacking[0]} is lacking, but no command is printed by {failed}")
            return
        kernel.count("--as-of: printed command")
        printed_words, time_ms = suggestion
        result = Result(printed_words)
        names_deleted_topic = words[-1] in self._ledger.deleted_topics  # the reference decides whether it existed
        if result.is_refused and not names_deleted_topic:
            self._require_erasure_as_cause(result, words, time_ms)
        self._compare_with_reference(result, words, time_ms)
        self._require_archived(result, self.find_intact_ms(), time_ms)

    def _require_erasure_as_cause(self, result, words, time_ms):
        """A restore must report the offset commits that an erasure has destroyed with their WAL objects.

        It must succeed with those objects, and return the same failures and records as a copy that lacks only them.
        """
        failure = f"16: the printed command fails: {result}"
        if not result.wal_failures or read_bucket(self._bucket.snapshot_at(time_ms, lambda _: False), *words).exit_code:
            raise Violation(failure)
        reference = read_bucket(self._bucket.snapshot_at(time_ms, self._is_erased_wal_object), *words)
        if result.wal_failures != reference.wal_failures or result.records.items() - reference.records.items():
            raise Violation(failure)
        for place in sorted(reference.records.keys() - result.records.keys()):
            self._check_omission(result, self._ledger.entries[reference.records[place]], place, time_ms)
        kernel.count("--as-of: erased WAL object")

    def _compare_with_reference(self, result, words, time_ms):
        self._check_records(result)
        if result.is_refused and self._may_be_purged(time_ms):
            kernel.count("--as-of: refused after a purge")
            return
        reference = self._read_reference(result, words, time_ms)
        if reference.is_refused:
            if result.exit_code == 0 and time_ms > self.find_intact_ms():
                self._require_archived(result, self.find_intact_ms(), time_ms)
            return
        if result.is_refused:
            has_unerased = any(self._ledger.entries[value].removed_by is None for value in reference.records.values())
            if reference.exit_code == 0 and (has_unerased or reference.group_offsets):
                raise Violation(f"15: no purge may have touched the time of {result}")
            return
        kernel.count("--as-of: missing offsets" if result.missing else "--as-of: complete")
        if result.group_offsets != reference.group_offsets:
            raise Violation(f"15: {result.group_offsets} instead of {reference.group_offsets} from {result}")
        for place in sorted(result.records.keys() - reference.records.keys()):
            if not reference.missing.covers(*place):
                raise Violation(f"15: {place} was not in the archive then, but is returned by {result}")
        for place in sorted(reference.records.keys() - result.records.keys()):
            self._check_omission(result, self._ledger.entries[reference.records[place]], place, time_ms)

    def _read_reference(self, result, words, time_ms):
        """Every sweep purges the WAL's old versions. The *result* must report it if that changes the reference."""
        complete = read_bucket(self._bucket.snapshot_at(time_ms, self._is_erased_wal_object), *words)
        self._require_notice_of_erased_offsets(result, words, time_ms)
        is_swept = any(map(self._is_purged_wal_object, self._store.list_current(time_ms)))
        if not is_swept or not self._may_be_purged_by(kernel.now_ms, time_ms):
            return complete
        kernel.count("--as-of: purged WAL object")
        reference = read_bucket(self._bucket.snapshot_at(time_ms, self._is_purged_wal_object), *words)
        if not (result.is_refused or result.warns_of_wal_end or result.wal_failures):
            for place in sorted(complete.records.keys() - reference.records.keys() - result.records.keys()):
                entry = self._ledger.entries[complete.records[place]]
                if entry.removed_by is None and not result.missing.covers(*place):
                    raise Violation(f"15: {entry} was purged with the WAL, and is silently omitted by {result}")
            is_unnoticed = result.group_offsets != complete.group_offsets and not result.warns_of_lost_offsets
            if is_unnoticed and not complete.is_refused:
                raise Violation(f"15: {complete.group_offsets} were purged with the WAL, unnoticed by {result}")
        return reference

    def _require_notice_of_erased_offsets(self, result, words, time_ms):
        """An erasure destroys the offsets in its WAL objects. Earlier ones must not silently take their place."""
        if words[0] != "groups" or result.is_refused or result.warns_of_lost_offsets:
            return
        if any(map(self._is_erased_wal_object, self._store.list_current(time_ms))):
            original = read_bucket(self._bucket.snapshot_at(time_ms, lambda _: False), *words)
            if result.group_offsets != original.group_offsets and not original.is_refused:
                raise Violation(f"15: {original.group_offsets} were erased with the WAL, unnoticed by {result}")

    def _is_purged_wal_object(self, write):
        return write.key.startswith(objects.FOLDER) and write.has_own_content and not self._store.has_version(write)

    def _is_erased_wal_object(self, write):
        """An erasure must destroy each WAL object with one of its records (guarantee 22), whatever else that has.

        That of a key destroys each one with an earlier record of its topic.
        """
        if not self._is_purged_wal_object(write):
            return False
        entries = (self._ledger.entries[record.value] for record in objects.decode(write.content.data))
        return any(entry.is_erased or entry.damaged_by for entry in entries)

    def _check_records(self, result):
        for (topic, partition, offset), value in result.records.items():
            entry = self._ledger.entries[value]
            if (entry.topic, entry.partition) != (topic, partition) or entry.offset not in (None, offset):
                raise Violation(f"2: {entry} is returned at offset {offset} of {topic}-{partition} by {result}")
            if entry.is_erased:
                raise Violation(f"2: {entry} was erased, but is returned by {result}")
        if result.missing and result.exit_code == 0:
            raise Violation(f"15: {result.missing} is missing from {result}")

    def _check_omission(self, result, entry, place, time_ms):
        if entry.removed_by is not None:
            return
        has_erased_keys = any(erasure.topic == entry.topic for erasure in self._ledger.key_erasures)
        is_erased_with_wal = has_erased_keys and entry.damaged_by is not None and result.warns_of_wal_end
        if not (result.missing.covers(*place) or is_erased_with_wal):
            raise Violation(f"15: {entry} is silently omitted by {result}")
        if not self._may_be_purged(time_ms) and entry.damaged_by is None:
            raise Violation(f"15: no purge may have touched {entry}, but it is missing from {result}")

    def _may_be_purged(self, time_ms):
        return self._may_be_purged_by(self._ledger.purge_ms, time_ms)

    def _may_be_purged_by(self, purge_ms, time_ms):
        if purge_ms is None or time_ms >= purge_ms - AGE_GUARD_MS or self._store.is_locked:
            return False
        harmful = list_harmful_writes(self._store, self._ledger)
        return not any(0 < write.listed_ms - time_ms <= _DAMAGE_MARGIN_MS for write in harmful)

    def _require_archived(self, result, archived_ms, time_ms):
        """Check a read as of *time_ms* against what the ledger had as archived at *archived_ms*."""
        for entry in self._list_lacking(result, archived_ms, time_ms):
            self._check_omission(result, entry, (entry.topic, entry.partition, entry.offset), time_ms)
        archived_to_ms = self._ledger.find_archived_to_ms(archived_ms)
        for place, commits in self._ledger.commits.items() if result.words[0] == "groups" else ():
            archived = max((offset for at_ms, offset in commits if at_ms < archived_to_ms), default=0)
            if result.group_offsets.get(place, 0) < archived:
                raise Violation(f"15: offset {archived} of {place} is not in {result.group_offsets} of {result}")

    def _list_lacking(self, result, archived_ms, time_ms):
        found = set(result.records.values())
        selected = (entry for entry in self._ledger.list_archived(archived_ms) if result.selects(entry.topic))
        lacking = (entry for entry in selected if entry.value not in found)
        return [entry for entry in lacking if not self._ledger.may_be_deleted(entry, time_ms)]
