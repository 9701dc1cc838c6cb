"""Expressions for `--where`, each with the same condition in Python."""

from collections.abc import Callable
from dataclasses import dataclass


@dataclass
class Condition:
    expression: str
    holds: Callable
    """Takes a partition, a record or an entry of the ledger, and the text of its value."""

    def __str__(self):
        return self.expression


def choose_condition(rng, records):
    first = _choose_term(rng, rng.choice(records))
    second = _choose_term(rng, rng.choice(records))
    both = Condition(f"({first}) && ({second})", lambda *row: first.holds(*row) and second.holds(*row))
    either = Condition(f"({first}) || ({second})", lambda *row: first.holds(*row) or second.holds(*row))
    opposite = Condition(f"!({first})", lambda *row: not first.holds(*row))
    return rng.choice([first, first, both, either, opposite])


def _choose_term(rng, sample):
    key = sample.key.decode()
    number = rng.randrange(2)
    digit = str(rng.randrange(10))
    terms = {
        f"offset <= `{sample.offset}`": lambda _, record, text: record.offset <= sample.offset,
        f"timestamp < `{sample.timestamp_ms}`": lambda _, record, text: record.timestamp_ms < sample.timestamp_ms,
        f"partition == `{number}`": lambda partition, record, text: partition == number,
        f"key != '{key}'": lambda _, record, text: record.key != sample.key,
        f"ends_with(key, '{key[-1:]}')": lambda _, record, text: record.key.endswith(sample.key[-1:]),
        f"contains(not_null(value, ''), '{digit}')": lambda _, record, text: digit in text,
        "value == `null`": lambda _, record, text: record.value is None,
    }
    return Condition(*rng.choice(list(terms.items())))
