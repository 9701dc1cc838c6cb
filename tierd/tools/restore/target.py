"""The directories into which a restore writes, and the checks that they are unused."""

from dataclasses import dataclass, replace
from pathlib import Path

from tierd.base.errors import StartRefused
from tierd.config.state_files import CATALOG, REGISTRY, RESTORE
from tierd.storage.format import file_names
from tierd.storage.fs.scratch_directory import is_scratch_name
from tierd.tools.restore.formatted_directory import FORMATTED, check_formatted
from tierd.tools.restore.journal import RestoreJournal, RestoreRequest, load_journal

_IGNORED_FILES = frozenset({file_names.LOCK, "lost+found"})


@dataclass(frozen=True, slots=True)
class RestoreTarget:
    data_dir: Path
    state_dir: Path

    @property
    def journal_file(self) -> Path:
        return self.state_dir / RESTORE


def open_journal(target: RestoreTarget, request: RestoreRequest) -> RestoreJournal:
    """Return the journal of an interrupted restore, or a new one. Raise StartRefused if the target is in use."""
    to = target.data_dir
    saved = load_journal(target.journal_file)
    entries = {path.name for path in to.iterdir() if not is_scratch_name(path.name)} if to.exists() else set()
    if request.kafka:
        check_formatted(to)
        entries -= FORMATTED
    if saved is None:
        if (target.state_dir / REGISTRY).exists():
            raise StartRefused(
                f"{target.state_dir} belongs to a daemon or to a completed restore: use another --to or --state"
            )
        if entries - _IGNORED_FILES:
            raise StartRefused(f"{to} is not empty: restore to another directory")
        return RestoreJournal(asked=request)
    _check_same_request(target, saved, request)
    if file_names.META_PROPERTIES in entries or (target.state_dir / CATALOG).exists():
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
