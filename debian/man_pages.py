"""Writes tierd(1) and tierd.toml(5) from the manual's reference pages. Usage: man_pages.py DIRECTORY"""

import re
import subprocess
import sys
from pathlib import Path

from tierd import __version__

REFERENCE = Path(__file__).resolve().parent.parent / "docs" / "reference"
_COMMANDS_INTRODUCTION = """\
# NAME

tierd - archive Kafka logs in object storage, and serve or recover them

# SYNOPSIS

**tierd** *COMMAND* [*OPTIONS*]

# DESCRIPTION
"""
_SETTINGS_INTRODUCTION = """\
# NAME

tierd.toml - the settings of tierd

# SYNOPSIS

/etc/tierd/tierd.toml

# DESCRIPTION
"""
_SEE_ALSO = """
# SEE ALSO

{other}, and the manual in /usr/share/doc/tierd/README.md
"""
_TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)


def to_definition_list(table: re.Match[str]) -> str:
    """Convert a table of names, values and descriptions, because a terminal is too narrow for it."""
    headings, _, *rows = (split_cells(line) for line in table[0].splitlines())
    entries = []
    for name, *values, description in rows:
        facts = [f"{heading}: {value}." for heading, value in zip(headings[1:-1], values, strict=True) if value]
        entries.append(f"{name}\n: {' '.join([description, *facts])}\n")
    return "\n".join(entries)


def split_cells(line: str) -> list[str]:
    return [cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]]


def write_man_page(target: Path, source: Path, introduction: str, other: str) -> None:
    body = re.split(r"(?m)^# .*\n", source.read_text(), maxsplit=1)[1]
    body = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", body)  # links
    body = re.sub(r"(?m)^#(#+ )", r"\1", body)  # the page's title is gone, so headings move up
    body = _TABLE.sub(to_definition_list, body)
    metadata = {"title": target.stem.upper(), "section": target.suffix[1:], "source": f"tierd {__version__}"}
    options = [f"-M{name}={value}" for name, value in metadata.items()]
    command = ["lowdown", "-s", "-Tman", "--out-no-smarty", "--parse-no-metadata", *options, "-o", str(target)]
    subprocess.run(command, input=introduction + body + _SEE_ALSO.format(other=other), text=True, check=True)  # noqa: S603


def main() -> None:
    directory = Path(sys.argv[1])
    write_man_page(directory / "tierd.1", REFERENCE / "commands.md", _COMMANDS_INTRODUCTION, "**tierd.toml**(5)")
    write_man_page(directory / "tierd.toml.5", REFERENCE / "settings.md", _SETTINGS_INTRODUCTION, "**tierd**(1)")


if __name__ == "__main__":
    main()
