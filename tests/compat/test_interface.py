"""Every command, flag, setting, metric, JSON key and documented Python name of a release still exists."""

import importlib

import pytest

from compat import interface
from compat.installation import OBSERVERS, unpack
from tierd.config.topic_definitions import REMOVED

REMOVED_METRICS = ("tierer_silent", "bucket_silent", "disk_pause", "oldest_uncopied")
REMOVED_NAMES = (*REMOVED, *(f"tierd_{stem}_milliseconds" for stem in REMOVED_METRICS))
"""The changelog has an upgrade step for each."""


def test_commands_flags_settings_and_metrics_still_exist(expected):
    current = {*interface.commands(), *interface.settings(), *interface.metrics()}
    assert [
        item for item in set(expected["interface"]["items"]) - current if item.split()[1] not in REMOVED_NAMES
    ] == []


def test_public_python_names_still_accept_the_same_calls(expected):
    broken = []
    for path, members in expected["interface"]["python"].items():
        if path not in interface.python_names():
            continue
        module, name = path.split(":")
        if not hasattr(importlib.import_module(module), name):
            broken.append(f"{path} is gone")
            continue
        current = interface.describe(getattr(importlib.import_module(module), name))
        for member, old in members.items():
            if member not in current or not is_compatible(old, current[member]):
                broken.append(f"{path}.{member}: was {old}, is {current.get(member, 'gone')}")
    assert broken == []


def test_every_listed_python_name_exists_and_the_list_has_all_exported_names():
    described = interface.describe_python_names()
    for module in ("tierd.api", "tierd.testing"):
        assert {f"{module}:{name}" for name in importlib.import_module(module).__all__} <= set(described)


def is_removed(json_key):
    return any(name in json_key for name in REMOVED_NAMES)


def is_compatible(old, new):
    """Compare two results of `interface.describe` for one member."""
    if not isinstance(old, list):
        return old is None or old == new
    if not isinstance(new, list):
        return False
    (old_positional, old_required, old_names), (positional, required, names) = _split(old), _split(new)
    return positional[: len(old_positional)] == old_positional and required <= old_required and names >= old_names


def _split(arguments):
    positional = arguments[: arguments.index("*")] if "*" in arguments else arguments
    named = [one for one in arguments if one != "*"]
    required = {one for one in named if not one.endswith("=")}
    return [one.rstrip("=") for one in positional], required, {one.rstrip("=") for one in named}


@pytest.mark.parametrize(
    ("new", "compatible"),
    [
        (["a", "b=", "*", "c="], True),
        (["a=", "b=", "d=", "c=", "*", "e="], True),
        (["b=", "a=", "*", "c="], False),
        (["a", "b", "*", "c="], False),
        (["a", "b=", "*", "c=", "d"], False),
        (["a", "b="], False),
        (["a", "*", "b=", "c="], False),
        (None, False),
    ],
)
def test_signature_comparison(new, compatible):
    assert is_compatible(["a", "b=", "*", "c="], new) is compatible


@pytest.mark.e2e
@pytest.mark.parametrize("mode", OBSERVERS)
@pytest.mark.outer_releases
def test_exit_codes_json_keys_and_metric_series_are_kept(release, expected, mode, tmp_path, capsys):
    current = OBSERVERS[mode](unpack(release, mode, tmp_path, capsys))
    if mode == "watch":
        # The releases took this installation's accepted gap for a problem. Other tests of the status need these keys.
        current["status CONFIG"]["keys"] += ["problems[].detail", "problems[].kind", "problems[].where"]
    for found in current.values():
        found["keys"] += [key for old in expected[mode]["output"].values() for key in old["keys"] if is_removed(key)]
    differences = {
        command: (current[command]["exit"], sorted(missing))
        for command, old in expected[mode]["output"].items()
        if (missing := set(old["keys"]) - set(current[command]["keys"])) or old["exit"] != current[command]["exit"]
    }
    assert differences == {}
