"""Locations in the repository, for kit modules at any depth."""

from pathlib import Path

KIT = Path(__file__).resolve().parent
TESTS = KIT.parent
REPOSITORY = TESTS.parent
