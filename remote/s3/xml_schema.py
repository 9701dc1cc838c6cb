"""Separates what tierd understands in an XML document from what is unknown, repeated or invalid. No I/O."""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime
from enum import Enum
from xml.etree.ElementTree import Element

type Scalar = Callable[[str], bool]
"""Returns whether the text of an element is valid."""
type Schema = Mapping[str, "Scalar | Schema | Repeatable"]
"""The children that an element may have, by tag. Each may occur once, unless it is `Repeatable`."""

_NUMBER = re.compile(r"\s*[0-9]{1,19}\s*")
_ISO_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
_QUOTED_CHARS = 40


@dataclass(frozen=True, slots=True)
class Repeatable:
    content: Scalar | Schema


class FlawKind(Enum):
    """Each value is the format of a description."""

    UNKNOWN = "{path}"
    REPEATED = "a repeated {path}"
    INVALID = "an invalid {path} ({text!r})"


@dataclass(frozen=True, slots=True)
class Flaw:
    """An element that tierd cannot evaluate."""

    kind: FlawKind
    path: str
    text: str = ""

    def __str__(self) -> str:
        return self.kind.value.format(path=self.path, text=self.text[:_QUOTED_CHARS])


def is_text(text: str) -> bool:
    return True


def is_number(text: str) -> bool:
    return _NUMBER.fullmatch(text) is not None


def is_time(text: str) -> bool:
    parse = datetime.fromisoformat if _ISO_DATE.match(text) else parsedate_to_datetime
    try:
        parse(text).timestamp()
    except ValueError, OverflowError:
        return False
    return True


def one_of(*values: str) -> Scalar:
    return frozenset(values).__contains__


is_boolean = one_of("true", "false")


def split_element(element: Element, schema: Schema, path: str = "") -> tuple[Element, list[Flaw]]:
    """Return a copy of *element* with only the descendants that fit *schema*, and the flaws of the others.

    No occurrence of a repeated element is kept, because nothing shows which one the server applies.
    """
    understood = Element(element.tag)
    flaws = []
    if stray_text := (element.text or "").strip():
        flaws.append(Flaw(FlawKind.INVALID, path.removesuffix("/") or element.tag, stray_text))
    counts = Counter(child.tag for child in element)
    for child in element:
        expected = schema.get(child.tag)
        content = expected.content if isinstance(expected, Repeatable) else expected
        is_repeated = counts[child.tag] > 1 and not isinstance(expected, Repeatable)
        if content is None:
            flaws.append(Flaw(FlawKind.UNKNOWN, path + child.tag))
        elif is_repeated:
            flaws.append(Flaw(FlawKind.REPEATED, path + child.tag))
        elif not callable(content):
            understood_child, child_flaws = split_element(child, content, f"{path}{child.tag}/")
            understood.append(understood_child)
            flaws += child_flaws
        elif len(child) == 0 and content(child.text or ""):
            understood.append(child)
        else:
            flaws.append(Flaw(FlawKind.INVALID, path + child.tag, "".join(child.itertext())))
    return understood, flaws
