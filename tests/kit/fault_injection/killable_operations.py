"""The operations of a running tierd that a kill may interrupt, and the durable steps of each."""

import random
from dataclasses import dataclass

from kit.fault_injection.kill_point import BROKER, TIERER, KillPoint

LONG, SHORT = "chaos", "short"
"""A topic with unlimited retention, and one whose retention is constantly deleting segments."""


@dataclass(frozen=True, slots=True)
class Step:
    """Candidates for a kill point: the first *max_nth* steps of process *role* that match *pattern*."""

    role: str
    pattern: str
    max_nth: int = 1


_SEGMENT = rf"/data/{LONG}-0/\d{{20}}\."
_CHANGES = r"^bucket\.(put|begin_upload|put_part|complete)"
_FOLDER = r"/bucket/(\.tierd-meta/(tmp|uploads|objects/chaos)|chaos)"

OPERATIONS: dict[str, tuple[Step, ...]] = {
    "produce": (Step(BROKER, rf"^pwrite .*{_SEGMENT}log$", 60),),
    "roll": (
        Step(BROKER, rf"^(open|write_new|truncate|replace|set_mtime) .*{_SEGMENT}(log|index|timeindex|snapshot)$", 9),
        Step(BROKER, rf"^fsync_(file|dir) .*/data/{LONG}-0", 5),
    ),
    "copy": (
        Step(TIERER, r"^catalog\.mark_copy_(started|finished)$", 3),
        Step(TIERER, rf"{_CHANGES} \S*{LONG}-\S*\.(log|indexes|rsm-manifest)$", 4),
        Step(TIERER, rf"{_CHANGES} \S*tierd/partitions/{LONG}-"),
        Step(TIERER, rf"^(write_new|open|pwrite|truncate|fsync|fsync_file|replace) .*{_FOLDER}", 20),
    ),
    "evict": (
        Step(BROKER, r"^(write_new|replace) .*/log-start-offset-checkpoint", 2),
        Step(BROKER, rf"^replace .*/data/{LONG}-0/.*\.deleted$", 8),
        Step(BROKER, rf"^unlink .*/data/{LONG}-0/.*\.deleted$", 4),
    ),
    "retain": (
        Step(BROKER, r"^(write_new|replace) .*/log-start-offset-checkpoint", 2),
        Step(BROKER, rf"^replace .*/data/{SHORT}-0/.*\.deleted$", 5),
        Step(TIERER, r"^catalog\.(set_log_start|release|mark_delete_(started|finished))$", 4),
        Step(TIERER, rf"^bucket\.delete \S*{SHORT}-", 3),
        Step(TIERER, rf"^unlink .*/bucket/{SHORT}-.*\.(rsm-manifest|log|indexes)$", 3),
    ),
    "create": (
        Step(BROKER, r"^registry\.add$"),
        Step(BROKER, r"/data/gone-\d+-0", 9),
    ),
    "delete": (
        Step(BROKER, r"^registry\.(mark_deleted|forget)$", 2),
        Step(BROKER, r"^replace .*-delete$"),
        Step(BROKER, r"^(unlink|rmdir) .*-delete(/|$)", 9),
        Step(
            TIERER, r"^catalog\.(set_topic|mark_topic_clean|release|mark_delete_(started|finished)|drop_partition)$", 6
        ),
        Step(TIERER, rf"{_CHANGES} \S*tierd/topics/gone-"),
        Step(TIERER, r"^bucket\.delete \S*gone-", 3),
        Step(TIERER, r"^bucket\.delete \S*tierd/partitions/gone-"),
        Step(TIERER, r"^unlink .*/bucket/gone-.*\.(rsm-manifest|log|indexes)$", 6),
    ),
    "commit": (Step(BROKER, r"^pwrite .*/data/__consumer_offsets-\d+/\d{20}\.log$", 10),),
    "start": (Step(BROKER, ".", 80), Step(TIERER, ".", 25)),
    "tierer restart": (Step(TIERER, ".", 25),),
}


def choose_kill_point(operation: str, rng: random.Random, *, in_folder: bool) -> KillPoint:
    """Return a random kill point in the operation. A startup is always interrupted by killing the starting process.

    *in_folder* means that the bucket is a directory, whose file system steps are candidates too.
    """
    step = rng.choice([step for step in OPERATIONS[operation] if in_folder or "/bucket/" not in step.pattern])
    victims = rng.choice([(BROKER,), (TIERER,), (BROKER, TIERER)])
    if operation == "start":
        victims = rng.choice([(BROKER,), (BROKER, TIERER)])
    if operation == "tierer restart":
        victims = rng.choice([(TIERER,), (BROKER, TIERER)])
    return KillPoint(
        role=step.role, step=step.pattern, nth=rng.randint(1, step.max_nth), after=rng.random() < 0.5, victims=victims
    )
