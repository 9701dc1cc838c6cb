"""The manual matches the code: generated pages are current, and links, file names and the sample are valid."""

import importlib.util
import re
from itertools import combinations
from pathlib import Path

import pytest

from tierd.config.command_line import CommandLineOptions
from tierd.config.load import load
from tierd.daemon.http.metrics import METRICS

ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    *ROOT.glob("*.md"),
    *(ROOT / "bench").glob("*.md"),
    *(ROOT / "docs").rglob("*.md"),
    *(ROOT / "tests").glob("*.md"),
    *(ROOT / "tests").glob("*/README.md"),
    *(ROOT / "storage").glob("*.md"),
    *(ROOT / "remote").glob("*.md"),
]
MANUAL = sorted((ROOT / "docs").rglob("*.md"))
MODES = ("mirror", "watch", "own", "archive")
MAX_COLUMNS = 120
LINK = re.compile(r"\]\(([^)#:]*)(?:#([^)]+))?\)")
SOURCE = re.compile(
    r"(?<![\w/.-])((?:tierd|storage|remote|config|tests|docs|systemd|bench)/[\w/.-]+\.(?:py|md|toml|service))\b"
)


def anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def list_applicability_lines():
    yield "Applies to: all modes."
    for count in range(1, len(MODES)):
        for *others, last in combinations(MODES, count):
            yield f"Applies to: {', '.join(others)} and {last} mode." if others else f"Applies to: {last} mode."


def find_long_prose_lines(text):
    """Return the numbers of the long lines, except in code blocks and tables, and those that cannot be broken."""
    numbers, in_code = [], False
    for number, line in enumerate(text.splitlines(), 1):
        content = line.lstrip()
        in_code ^= content.startswith("```")
        can_break = " " in re.sub(r"^[-*] |^\d+\. |!?\[[^]]*\]\([^)]*\)|`[^`]*`", "", content)
        if len(line) > MAX_COLUMNS and can_break and not in_code and not content.startswith("|"):
            numbers.append(number)
    return numbers


def test_generated_pages_are_current() -> None:
    spec = importlib.util.spec_from_file_location("generate", ROOT / "docs" / "generate.py")
    assert spec is not None
    assert spec.loader is not None
    generate = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(generate)
    for path, text in generate.pages().items():
        assert path.read_text() == text, f"{path.name} is not current: make docs"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_and_named_files_exist(page: Path) -> None:
    text = page.read_text()
    missing = []
    for link, anchor in LINK.findall(text):
        target = page.parent / link if link else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            missing.append(f"{link}#{anchor}")
    missing += [name for name in SOURCE.findall(text) if not (ROOT / name).exists()]
    assert not missing


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.name)
def test_page_begins_with_its_modes(page: Path) -> None:
    title, first, *_ = re.sub(r"\A<!--.*-->\n", "", page.read_text()).split("\n\n")
    assert title.startswith("# ")
    assert first in set(list_applicability_lines())


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_prose_is_wrapped(page: Path) -> None:
    assert find_long_prose_lines(page.read_text()) == []


def test_only_breakable_prose_counts_as_too_long() -> None:
    long = "word " * 30
    lines = [
        long,
        f"| {long} |",
        "  ```sh",
        long,
        "  ```",
        f"- [{long}](page.md).",
        f"- {long}",
        "x" * 60 + " " + "x" * 59,
    ]
    assert find_long_prose_lines("\n".join(lines)) == [1, 7]


def test_glossary_is_sorted_and_has_each_term_once() -> None:
    table = (ROOT / "docs" / "reference" / "glossary.md").read_text().partition("## All terms")[2]
    _header, *terms = re.findall(r"^\| (.*?) \| ", table, re.MULTILINE)
    assert terms == sorted(set(terms), key=str.lower)


def test_readme_links_every_page() -> None:
    table = (ROOT / "README.md").read_text().partition("## Documentation")[2]
    assert set(MANUAL) - {ROOT / link for link, _ in LINK.findall(table)} == set()


def test_every_guarantee_names_a_test() -> None:
    page = (ROOT / "docs" / "start" / "guarantees.md").read_text()
    _header, *rows = re.findall(r"^\| .* \| (.*) \|$", page, re.MULTILINE)
    assert rows
    for cell in rows:
        file, name = cell.strip("`").split("::")
        assert f"\ndef {name}(" in (ROOT / "tests" / file).read_text(), cell


def test_pages_and_sections_named_in_code_exist() -> None:
    named = re.compile(r'\b([A-Z][A-Z-]*|[a-z]+/[\w/-]+)\.md\b(?:,? \(?"([^"\n]+)")?')
    wrong = []
    for folder in ("tierd", "storage", "remote", "config", "tests", "bench"):
        for source in (ROOT / folder).rglob("*.py"):
            for name, section in named.findall(source.read_text()):
                pages = [page for page in [*PAGES, *ROOT.glob("tests/golden/*.md")] if page.match(f"{name}.md")]
                headings = [line for page in pages for line in page.read_text().splitlines() if line.startswith("#")]
                if not any(section in heading for heading in headings):
                    wrong.append(f"{source.relative_to(ROOT)}: {name}.md {section}")
    assert not wrong


def test_every_documented_metric_is_emitted() -> None:
    sources = "\n".join(path.read_text() for path in (ROOT / "tierd").rglob("*.py"))
    missing = [
        rule.name
        for rule in METRICS
        if not re.search(rf'(Sample\(|\()\s*"{rule.name}",', sources.replace("MetricRule(", ""))
    ]
    assert not missing


def test_sample_configuration_loads() -> None:
    settings = load(CommandLineOptions(config=ROOT / "docs" / "tierd.toml"), need_data=True)
    assert settings.topic_defaults.resolve("clicks").retention_ms is None
    assert not settings.topics
