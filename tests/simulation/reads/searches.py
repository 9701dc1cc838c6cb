"""`cat`, `export` and `replay` with `--where` and `--latest-per-key`, also while a segment is lost."""

from functools import partial

from simulation.reads.cat import check_cat
from simulation.reads.export import check_export
from simulation.reads.replay import Replay
from simulation.reads.selection import Selection


def check_searches(archives, rng, commits, *, rounds):
    """An export or a replay starts on the first of *archives*, and resumes on the later ones."""
    for _ in range(rounds):
        original = rng.choice(archives[0].topics)
        selection = Selection.choose_search(rng, original)
        first, *later = _copy_archives(archives, rng, has_losses=selection.latest_per_key)
        if (topic := first.find(original.id)) is None:
            continue
        for _ in range(2):
            check_cat(topic, rng, Selection.choose_search(rng, topic))
        advance = partial(next, iter(later), later[-1])
        if rng.random() < 0.5:
            check_export(topic, rng, advance, selection)
        else:
            Replay(first, rng, commits, advance, search=(topic, selection)).check()


def _copy_archives(archives, rng, *, has_losses):
    """Return at least two. Segments may be lost in all of them, only from the second on, or only in the first."""
    first, *later = archives
    keys = first.bucket.keys(".log") if has_losses else []
    lost = rng.sample(keys, min(len(keys), 3))
    lost_first, lost_later = rng.choice([([], []), ([], []), (lost, lost), ([], lost), (lost, [])])
    return [first.copy(rng, lost_first), *(archive.copy(rng, lost_later) for archive in later or [first])]
