"""The directories into which a restore writes, and the checks that they are unused."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import StartRefused, UsageError
from tierd.base.files import path_exists
from tierd.config.state_files import CATALOG, REGISTRY, RESTORE
from tierd.reader.inventory.archive_contents import has_recovery_points
from tierd.recovery.restore.journal import RestoreJournal, RestoreRequest, load_journal
from tierd.recovery.restore.kafka_target import FORMATTED, check_formatted
from tierd.remote.stores.factory import Bucket
from tierd.storage.format import file_names
from tierd.storage.fs.temporary_directories import is_scratch_name

_IGNORED_FILES = frozenset({file_names.LOCK, "lost+found"})


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    data_dir: Path
    state_dir: Path

    @property
    def journal_file(self) -> Path:
        return self.state_dir / RESTORE


def begin_journal(bucket: Bucket, request: RestoreRequest, flags: CutFlags) -> RestoreJournal:
    """Return the journal of a new restore, which ends at the cut if the archive has one. Raises the bucket's errors."""
    has_default_cut = flags.consistent is None and not request.ends and has_recovery_points(bucket)
    default = CutChoice(consistent=has_default_cut, live_only=not request.include_deleted)
    return RestoreJournal(asked=_apply_flags(request, flags, default))


def _apply_flags(request: RestoreRequest, flags: CutFlags, default: CutChoice) -> RestoreRequest:
    choice = flags.choose(default, needs_cut=bool(request.assumed_archived))
    return replace(request, consistent=choice.consistent, live_only=choice.live_only)


def open_journal(target: RestoreTarget, request: RestoreRequest, flags: CutFlags) -> RestoreJournal | None:
    """Return the journal of an interrupted restore, if there is one. Its choice applies where *flags* make none.

    Raise StartRefused if the target is in use.
    """
    to = target.data_dir
    saved = load_journal(target.journal_file)
    entries = {path.name for path in to.iterdir() if not is_scratch_name(path.name)} if path_exists(to) else set()
    if request.kafka:
        check_formatted(to)
        entries -= FORMATTED
    if saved is None:
        if path_exists(target.state_dir / REGISTRY):
            raise StartRefused(
                f"{target.state_dir} belongs to a daemon or to a completed restore: use another --to or --state"
            )
        if entries - _IGNORED_FILES:
            raise StartRefused(f"{to} is not empty: restore to another directory")
        return None
    recorded = CutChoice(saved.asked.consistent, saved.asked.live_only)
    _check_same_request(target, saved, _apply_flags(request, flags, recorded))
    if file_names.META_PROPERTIES in entries or path_exists(target.state_dir / CATALOG):
        raise StartRefused(f"a broker used {to} before its restore was complete: restore to another directory")
    return saved


def _check_same_request(target: RestoreTarget, saved: RestoreJournal, request: RestoreRequest) -> None:
    """A resumed run may name a planned topic as `<topic>.<id>`."""
    names = {f"{topic.name}.{topic.source}": topic.name for topic in saved.planned}
    wanted = tuple(sorted({names.get(name, name) for name in request.wanted}))
    if saved.asked == replace(request, wanted=wanted):
        return
    remedy = f"remove {target.data_dir} and {target.journal_file}"
    if request.kafka or saved.asked.kafka:
        remedy += ", and format the directory again with kafka-storage.sh"
    raise StartRefused(
        f"another restore was started in {target.data_dir} ({saved.asked}): repeat that command, or {remedy}"
    )


# --- Decides whether a restore or a replay ends at the cut, and whether it leaves out deleted topics. No I/O.
class CutChoice(NamedTuple):
    consistent: bool
    live_only: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CutFlags:
    """The flags as they were given. Each is None if neither of its two forms was."""

    consistent: bool | None = None
    live_only: bool | None = None

    def check(self, for_cut: Mapping[str, object]) -> None:
        """Raise UsageError if the cut is turned off, but one of the options *for_cut* is set."""
        for option, value in {"--live-only": self.live_only, **for_cut}.items():
            if value and self.consistent is False:
                raise UsageError(f"{option} and --no-consistent cannot be combined; to do without a cut, omit {option}")

    def choose(self, default: CutChoice, *, needs_cut: bool) -> CutChoice:
        """Complete the flags from *default*. *needs_cut* says that another option has no meaning without a cut."""
        consistent = self.consistent
        if consistent is None:
            consistent = default.consistent or needs_cut or bool(self.live_only)
        return CutChoice(consistent, consistent and (default.live_only if self.live_only is None else self.live_only))
