"""pyproject.toml declares ranges of versions, and constraints.txt has a tested version in each."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from kit.paths import REPOSITORY


def test_every_declared_requirement_has_a_tested_version_that_satisfies_it():
    lines = (REPOSITORY / "constraints.txt").read_text().splitlines()
    pins = (line.split("==") for line in lines if not line.startswith("#"))
    tested = {canonicalize_name(name): version for name, version in pins}
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    wrong = []
    for requirement in (Requirement(text) for group in groups for text in group):
        version = tested.get(canonicalize_name(requirement.name))
        if requirement.name != "tierd" and (version is None or version not in requirement.specifier):
            wrong.append(f"{requirement}: {version}")
    assert wrong == [], "CONTRIBUTING.md says how to update constraints.txt"


def test_no_runtime_dependency_is_pinned_exactly():
    """A pin conflicts with every application that has another version."""
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    extras = [group for name, group in project["optional-dependencies"].items() if name not in ("test", "dev")]
    for requirement in (Requirement(text) for group in [project["dependencies"], *extras] for text in group):
        (lowest,) = (Version(bound.version) for bound in requirement.specifier if bound.operator == ">=")
        assert f"{lowest.major}.{lowest.minor}.{lowest.micro + 1}" in requirement.specifier, requirement
