"""The manual matches the code: generated pages are current, and links, file names and the sample are valid."""

import importlib.util
import re
from pathlib import Path

import pytest

from tierd.config.load import CommandLineOptions, load
from tierd.web.metrics import METRICS

ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    *ROOT.glob("*.md"),
    *(ROOT / "bench").glob("*.md"),
    *(ROOT / "docs").rglob("*.md"),
    *(ROOT / "tests").glob("*.md"),
    *(ROOT / "storage").glob("*.md"),
    *(ROOT / "remote").glob("*.md"),
]
LINK = re.compile(r"\]\(([^)#:]*)(?:#([^)]+))?\)")
SOURCE = re.compile(
    r"(?<![\w/.-])((?:tierd|storage|remote|config|tests|docs|systemd|bench)/[\w/.-]+\.(?:py|md|toml|service))\b"
)


def anchors(page):
    headings = re.findall(r"^#+ (.*)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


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


def test_index_links_every_page() -> None:
    index = ROOT / "docs" / "README.md"
    linked = {index.parent / link for link, _ in LINK.findall(index.read_text())}
    assert set(index.parent.rglob("*.md")) - linked == {index}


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
