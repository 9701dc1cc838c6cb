"""Makes the command of a refused startup one that works.

A check knows only the options that resolve its own refusal. The later checks are therefore applied to the advised
command here, and add their options and their reasons. The bucket is only read. If that fails, the advice covers the
local checks alone. Blocking.
"""

import shlex
from contextlib import suppress
from dataclasses import dataclass

from tierd.base.errors import TierdError, WrongStartOptions
from tierd.base.files import path_exists
from tierd.config.modes import mode_of
from tierd.config.state_files import REGISTRY
from tierd.daemon import registry_state, remote_binding
from tierd.daemon.registry_state import new_identity
from tierd.daemon.startup import data_directories, disaster_recovery
from tierd.daemon.startup.assembly import LocalStorage
from tierd.daemon.startup.data_directories import has_partitions
from tierd.remote.format import claims
from tierd.remote.format.claims import read_archive
from tierd.remote.stores.factory import open_bucket
from tierd.tiering.startup.owner_check import foreign_claim_error, require_no_archive, require_no_watch_nodes


def complete_advice(refusal: WrongStartOptions, storage: LocalStorage) -> WrongStartOptions:
    """Call this before *storage* is closed."""
    if not path_exists(storage.settings.state_dir / REGISTRY):
        return refusal
    advice = _Advice(refusal, storage)
    with suppress(TierdError, OSError):
        advice.release_mode()
        for check in (advice.check_remote, advice.check_recovery, advice.check_owner):
            try:
                check()
            except WrongStartOptions as further:
                advice.extend(further)
    advice.refusal.may_pass = refusal.may_pass
    return advice.refusal


@dataclass(slots=True)
class _Advice:
    refusal: WrongStartOptions
    storage: LocalStorage

    def extend(self, further: WrongStartOptions) -> None:
        first = self.refusal
        add = [word for word in further.add if word not in first.add]
        remove = [name for name in further.remove if name not in first.remove]
        if add or remove:
            change = f"add {shlex.join(first.add)}" if first.add else "change the command"
            reason = f"{first.reason}, {change}. Then {further.reason}"
            self.refusal = WrongStartOptions(reason, [*first.add, *add], [*first.remove, *remove])

    def _has_flag(self, name: str, *, was_given: bool) -> bool:
        return name in self.refusal.add or (was_given and name not in self.refusal.remove)

    @property
    def _has_local_data(self) -> bool:
        paths = (directory.path for directory in self.storage.directories)
        return bool(self.storage.registry.topics()) or any(map(has_partitions, paths))

    def release_mode(self) -> None:
        """A first startup in the wrong mode must not bind empty directories to that mode."""
        storage = self.storage
        changes_mode = "--mode" in self.refusal.add or "--promote" in self.refusal.add
        if changes_mode and storage.is_first_start and not self._has_local_data:
            paths = [directory.path for directory in storage.directories]
            data_directories.remove_markers(storage.disk, [*paths, storage.settings.state_dir])
            registry_state.forget_mode(storage.registry)

    def check_remote(self) -> None:
        remote_binding.require_bound_remote(self.storage.registry, self.storage.settings)

    def check_recovery(self) -> None:
        """Advice that adds `--recover` itself says what to do with the local data."""
        keeps_flag = self.storage.flags.recover and "--recover" not in (*self.refusal.add, *self.refusal.remove)
        if keeps_flag and not disaster_recovery.is_unfinished(self.storage.registry):
            disaster_recovery.require_empty(self.storage.registry, self.storage.directories)

    def check_owner(self) -> None:
        storage = self.storage
        remote = storage.settings.remote
        takes_over = self._has_flag("--take-over", was_given=storage.flags.take_over)
        if remote.url is None or takes_over or "--remote" in self.refusal.add:
            return
        paths = {directory.directory_id: directory.path for directory in storage.directories}
        selected = registry_state.select_holder(registry_state.stored_holder(storage.registry), paths)
        holder = None if selected is None else new_identity(*selected).holder
        recovers = self._has_flag("--recover", was_given=storage.flags.recover)
        may_recover = not (recovers or self._has_local_data or "--lost" in self.refusal.add)
        with open_bucket(remote.url, remote, storage.disk, storage.clock) as bucket:
            newest = claims.read_newest_claim(bucket.store, bucket.keys)
            has_partitions = self._has_local_data and not recovers
            if newest is None and not mode_of(storage.settings).mirrors_cluster:
                require_no_watch_nodes(bucket, has_partitions=has_partitions)
            if newest is not None and holder is not None and claims.is_foreign(newest, holder):
                if recovers or self._has_local_data or may_recover:
                    raise foreign_claim_error(bucket, newest, holder, has_partitions=has_partitions)
            elif may_recover and registry_state.archive_id(storage.registry) is None:
                require_no_archive(bucket, read_archive(bucket.store, bucket.keys))
