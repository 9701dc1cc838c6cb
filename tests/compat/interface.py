"""Describes the public interface of the importable tierd: commands, flags, settings, metrics and Python names.

`write_release.py` runs this file against a release, and `test_interface.py` against the code under test.
"""

import enum
import importlib
import inspect
from pathlib import Path

import click

from tierd.cli.main import group
from tierd.config.model import daemon_settings
from tierd.config.topic_definitions import RULES
from tierd.daemon.http.metrics import METRICS

PUBLIC_NAMES = Path(__file__).with_name("public_names.txt")


def commands(command=group, path="tierd"):
    yield f"command {path}"
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            yield from (f"flag {path} {name}" for name in (*parameter.opts, *parameter.secondary_opts))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), f"{path} {name}")


def settings():
    yield from (f"setting {where.setting.path}" for where in daemon_settings())
    yield from (f"topic-setting {rule.name}" for rule in RULES)


def metrics():
    yield from (f"metric {rule.name} {rule.kind} {','.join(rule.labels)}".rstrip() for rule in METRICS)


def python_names():
    """Map each "module:name" of `public_names.txt` to its public members."""
    rows = (line.split() for line in PUBLIC_NAMES.read_text().splitlines() if not line.startswith("#"))
    return {path: members for path, *members in rows}


def resolve(path):
    module, name = path.split(":")
    return getattr(importlib.import_module(module), name)


def describe_python_names():
    described = {}
    for path, members in python_names().items():
        found = describe(resolve(path))
        described[path] = {member: found[member] for member in ("", *members)}
    return described


def describe(value):
    """Map "" (the object itself) and each public member to what callers depend on: arguments, or an enum's value."""
    if isinstance(value, enum.EnumType):
        return {"": None} | {name: repr(member.value) for name, member in value.__members__.items()}
    found = {"": _arguments(value)}
    if inspect.isclass(value):
        for base in reversed(value.__mro__):
            if base.__module__.startswith("tierd."):
                names = {*vars(base), *inspect.get_annotations(base)}
                found |= {name: _arguments(getattr(value, name, None)) for name in sorted(names) if name[0] != "_"}
    return {name: item for name, item in found.items() if not name.startswith("model_")}  # pydantic's own


def _arguments(value):
    """Argument names in order. "*" precedes the keyword-only ones, and a trailing "=" marks an optional one."""
    if not (inspect.isroutine(value) or inspect.isclass(value)) or not str(value.__module__).startswith("tierd."):
        return None
    if hasattr(value, "model_fields"):  # pydantic generates the signature, differently in each version
        return ["*", *(name + ("" if field.is_required() else "=") for name, field in value.model_fields.items())]
    try:
        parameters = inspect.signature(value).parameters.values()
    except ValueError:  # inherited from a built-in class
        return None
    names = []
    for parameter in parameters:
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in names:
            names.append("*")
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            names.append(parameter.name + ("" if parameter.default is parameter.empty else "="))
    return names


if __name__ == "__main__":
    import json

    python = describe_python_names()
    print(json.dumps({"items": sorted({*commands(), *settings(), *metrics()}), "python": python}))
