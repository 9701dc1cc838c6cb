"""Client regular expressions: full matches that agree with Python's `re` on the common syntax, in linear time."""

import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.broker.common.regex import MAX_PATTERN_CHARS, InvalidPattern, Pattern

CHARS = st.sampled_from(["a", "b", "-", "1", "\n", " ", "_"])
ATOMS = st.sampled_from(
    ["a", "b", "1", ".", r"\d", r"\W", r"\s", r"\.", r"\-", "[ab]", "[^a1]", "[a-b1]", r"[\d-]", "[]a]", "^", "$", ""]
)
PATTERNS = st.recursive(
    ATOMS,
    lambda inner: st.one_of(
        st.builds("{}{}".format, inner, inner),
        st.builds("({}|{})".format, inner, inner),
        st.builds("(?:{}){}".format, inner, st.sampled_from(["*", "+", "?", "{2}", "{1,2}", "{1,}", "*?", "{0}"])),
    ),
    max_leaves=8,
)


INVALID = ["(", ")", "a)", "[", "[a", "[]", "[b-a]", r"[a-\d]", "*", "a**", "a{2}{2}", "a{2,1}", "\\", r"\1", "(?=a)"]
TOO_LARGE = ["a{9999}", "(a{50}){50}", "a" * (MAX_PATTERN_CHARS + 1), "a{1000}" * 9, r"\pL{100}"]
TOO_LARGE += ["[" + r"\pL" * 65 + "]", "".join(f"(?P<g{n}>.*)" for n in range(17))]


@given(PATTERNS, st.lists(CHARS, max_size=8).map("".join))
def test_matches_agree_with_python_re(pattern: str, text: str) -> None:
    # Python's `$` also matches before a trailing newline.
    expected = re.fullmatch(pattern.replace("$", r"\Z"), text, re.ASCII)
    assert Pattern(pattern).matches(text) is (expected is not None)


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        ("", "", "a"),
        ("app-.*", "app-1", "my-app-1"),
        ("a{2}b{,2}", "aab{,2}", "aab"),
        ("a{x}", "a{x}", "a"),
        ("[+--]", ",", "a"),
        ("[a-]", "-", "b"),
        ("é|ü", "ü", "u"),
        ("a.", "aü", "aüü"),
        ("(?i)orders", "Orders", "order"),
        ("(?P<x>a)[[:alpha:]]", "ab", "a1"),
        (r"\pL+\b", "éa", "a1"),
        (r"\Q.\E", ".", "a"),
    ],
)
def test_re2_syntax_examples(pattern: str, matching: str, other: str) -> None:
    assert Pattern(pattern).matches(matching)
    assert not Pattern(pattern).matches(other)


@pytest.mark.parametrize("pattern", INVALID + TOO_LARGE)
def test_invalid_or_oversized_pattern_is_rejected_silently(pattern: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(InvalidPattern):
        Pattern(pattern)
    assert capfd.readouterr().err == ""


def test_pathological_patterns_match_quickly() -> None:
    begun = time.process_time()
    assert not Pattern("(a+)+b").matches("a" * 2000)
    assert not Pattern("(a|a)*(a|a)*(a?){20}b").matches("a" * 2000)
    assert not Pattern("(()*)*b").matches("a" * 2000)
    assert time.process_time() - begun < 10


def test_long_pattern_of_character_classes_is_accepted():
    assert Pattern("|".join(f"{n}[a-zA-Z0-9._-][a-zA-Z0-9._-]" for n in range(50))).matches("49ab")
