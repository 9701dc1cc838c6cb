"""The `tierd why` answers for a stopped daemon: that it is stopped, and what else would block each step."""

import time
from typing import Any

from tierd.archive.catalog.lost_segments import LostSegments
from tierd.base.errors import UsageError
from tierd.base.ids import TopicPartition
from tierd.broker.monitoring.status import untiered
from tierd.config.model import Settings
from tierd.config.modes import find_stored_mode
from tierd.daemon.offline.state_reader import STOPPED, StoredState, open_catalog
from tierd.tiering.admin.why import explain_retention, explain_upload, explanation_document
from tierd.tiering.core.upload_policy import uncopied


def explain_offline(settings: Settings, name: TopicPartition) -> dict[str, Any]:
    """Explain from a stopped daemon's files what blocks a partition's next upload, eviction and remote delete.

    The document has the same format as a running daemon's. Raise UsageError if neither tier has the partition.
    """
    now_ms, state = time.time_ns() // 1_000_000, StoredState(settings)
    with open_catalog(settings) as catalog:
        stored = next((stored for stored in state.partitions(catalog) if stored.name == name), None)
        if stored is None or (view := stored.view()) is None:
            if not find_stored_mode(settings).owns_logs:
                raise UsageError(
                    f"cannot explain {name}: in watch mode and archive mode, `tierd why` needs the running daemon; "
                    "start it, or run `tierd status` for the last known offsets"
                )
            raise UsageError(f"there is no partition {name}; `tierd status` lists the partitions")
        waiting = STOPPED if view.settings.remote_storage_enable else untiered(name.topic, has_tier=True)
        lost = set() if catalog is None else LostSegments(catalog).ids(view.id)
        local, remote = explain_retention(
            catalog, view.id, view, lost, now_ms=now_ms, bucket_ms=now_ms, blocker=STOPPED, waiting=waiting
        )
    segments = uncopied(view, stored.copied_to)
    is_lagging = state.defaults.mirrored or bool(segments) or view.log_end > (stored.copied_to or 0)
    copy = explain_upload(view, waiting if is_lagging else None, segments)
    answers = {"copy": copy, "local": local, "remote": remote}
    documents = {question: explanation_document(why) for question, why in answers.items()}
    return {**documents, "oldest_unarchived_ms": stored.find_unarchived_age_ms(now_ms)}
