"""Recognizes a total retention limit whose unit was probably forgotten, such as `retention.ms = 365`.

Such a limit would delete nearly everything, so every source refuses it, except Kafka's protocol, which has no units.
A value with a unit is meant, however small it is.
"""

import re

from tierd.config.topic_definitions import BY_NAME
from tierd.config.topic_settings import DAY_MS, HOUR_MS, MIB

TOTAL_LIMITS = ("retention.ms", "retention.bytes")
_NUMBER = re.compile(r"[+-]?[\d_,. ]++([eE][+-]?\d+)?")
_DAY_S = 86_400


def lacks_unit(value: object) -> bool:
    """Whether *value* is a positive number without a unit."""
    text = str(value).strip()
    return _NUMBER.fullmatch(text) is not None and re.match(r"\+?[0_,.]*+[1-9]", text) is not None


def find_forgotten_unit(name: str, given: object, text: str) -> str | None:
    """Return why *given* is refused for the topic setting *name*, or None. *text* is the value in Kafka's format."""
    if not _is_suspect(name, text) or _NUMBER.fullmatch(str(given).strip()) is None:
        return None
    unit, likely = ("milliseconds", "s" if int(text) >= 3600 else "d") if name.endswith(".ms") else ("bytes", "GiB")
    meant = add_unit(name, text)
    remedy = f'add a unit, such as "{text}{likely}"' if int(text) else "write -1 for no limit"
    return f'a plain number is in {unit}, so nearly all records would be deleted; {remedy}, or "{meant}" if it is meant'


def add_unit(name: str, text: str) -> str:
    """Return *text*, a value in Kafka's format, with a unit if it would be refused without one."""
    return BY_NAME[name].kind.show(int(text)) if _is_suspect(name, text) else text


def _is_suspect(name: str, text: str) -> bool:
    if name not in TOTAL_LIMITS or not text.isdecimal():
        return False
    limit = int(text)
    if name == "retention.bytes":
        return limit < MIB
    is_days_in_seconds = limit < DAY_MS and limit % _DAY_S == 0 and limit % HOUR_MS != 0
    return limit < HOUR_MS or is_days_in_seconds
