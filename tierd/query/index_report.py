"""The result of indexing a topic."""

from dataclasses import dataclass

_MAX_PROBLEMS = 100


@dataclass(slots=True)
class IndexReport:
    """The result of a run, or its state so far. The field names appear in JSON output."""

    segments: int = 0
    """The segments that were added, or that a dry run would add. `source_bytes` is how much of them was read."""
    source_bytes: int = 0
    objects: int = 0
    """This and the next three fields describe the whole index of the selected partitions."""
    index_bytes: int = 0
    ranges: int = 0
    keys: int = 0
    """The sum of the distinct keys of each range."""
    failures: int = 0
    problems: tuple[str, ...] = ()
    """The messages of the first failures."""

    def add_problem(self, message: object) -> None:
        self.failures += 1
        if len(self.problems) < _MAX_PROBLEMS:
            self.problems += (str(message),)
