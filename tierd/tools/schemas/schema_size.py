"""Limits the size of a schema before a library parses it. A token takes few bytes, but much time and memory."""

import re
from itertools import islice

from tierd.tools.schemas.model import DecodeError

MAX_TOKENS = 500_000
COMMENT = r"//[^\n]*+|/\*.*?(?:\*/|\Z)"
_STRING = r"""["](?>[^"\\\n]++|\\.)*+"?|'(?>[^'\\\n]++|\\.)*+'?"""
_TOKEN = re.compile(rf"{COMMENT}|{_STRING}|\w++|[\[{{}}(,;]", re.DOTALL)


class SchemaTooLarge(DecodeError):
    def __init__(self) -> None:
        super().__init__(f"the schema and its imports have more than the limit of {MAX_TOKENS:,} tokens")


class TokenBudget:
    """A limit on the number of tokens in one schema with its imports. Methods raise SchemaTooLarge."""

    def __init__(self) -> None:
        self._remaining = MAX_TOKENS

    def spend(self, count: int) -> None:
        self._remaining -= count
        if self._remaining < 0:
            raise SchemaTooLarge

    def spend_on(self, text: str) -> None:
        """Spend the tokens of *text*, which is JSON or a .proto file."""
        self.spend(sum(1 for _ in islice(_TOKEN.finditer(text), self._remaining + 1)))
