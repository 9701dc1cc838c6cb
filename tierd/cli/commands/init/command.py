"""`tierd init`: writes the files of an installation, all or none, and prints the remaining steps."""

import os
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from tierd.base.errors import UsageError
from tierd.base.exit_codes import Exit
from tierd.base.text import printable
from tierd.cli.commands.init.files import create_installation
from tierd.cli.commands.init.plan import Plan, make_plan, make_unit_plan
from tierd.cli.commands.init.program import find_program
from tierd.cli.commands.init.steps import remaining_steps
from tierd.cli.common.options import (
    PATH,
    advertise_option,
    dry_run_option,
    json_option,
    listen_option,
    remote_option,
    set_option,
)
from tierd.cli.common.output import print_document
from tierd.cli.common.parameter_types import ChoiceType, IntegerType, PathListType, flatten
from tierd.config.command_line import CommandLineOptions
from tierd.config.environment import list_setting_variables
from tierd.config.model import MIRROR, OWN, WATCH
from tierd.config.paths import absolute


@click.command("init", epilog="Example: tierd init --remote s3://my-bucket/logs/")
@click.option(
    "--mode",
    type=ChoiceType((OWN, WATCH, MIRROR)),
    help="own (default): be the broker. watch: upload Kafka's logs. mirror: fetch from the cluster at --bootstrap.",
)
@remote_option
@click.option(
    "--data",
    metavar="DIR",
    type=PathListType(PATH),
    multiple=True,
    callback=flatten,
    help="Data directory (default: /var/lib/tierd/data), or in watch mode Kafka's log directory; may be repeated.",
)
@click.option("--state", metavar="DIR", type=PATH, help="State directory. Default: <data>.tierd, or in /var/lib.")
@listen_option
@advertise_option
@click.option("--kafka-config", metavar="FILE", type=PATH, help="Watch mode: the broker's server.properties.")
@click.option(
    "--node-id", metavar="N", type=IntegerType(0, 2**31 - 1), help="Node id; in watch mode, that of the Kafka broker."
)
@click.option("--bootstrap", metavar="HOST:PORT", help="Watch and mirror mode: address of the Kafka cluster.")
@click.option("--client-config", metavar="FILE", type=PATH, help="Watch and mirror mode: client properties for Kafka.")
@set_option
@click.option("--user", metavar="NAME", help="User of the service. Default: the owner of existing logs, or tierd.")
@click.option(
    "--dir", "directory", metavar="DIR", type=PATH, help="Write all files to DIR instead of /etc; needs no root."
)
@click.option("--unit-only", is_flag=True, help="Write only the unit, for the configuration that exists already.")
@dry_run_option
@json_option
def init(user: str | None, directory: Path | None, unit_only: bool, dry_run: bool, as_json: bool, **values: Any) -> int:
    """Write a configuration, a credentials file and a systemd unit for this installation, and print the next steps.

    The files are /etc/tierd/tierd.toml, /etc/tierd/tierd.env, and tierd.service (in watch mode, tierd-watch.service) in
    /etc/systemd/system. If tierd was installed from its Debian package, a drop-in for the package's unit takes the
    unit's place. If root runs the command without --dir and the service's user exists, the missing directories are
    created for that user. Nothing else is changed. --dry-run prints the files. TIERD_* variables are ignored.

    Exits with 2, and writes nothing, if one of the files exists.
    """
    directory = None if directory is None else absolute(directory, Path.cwd())
    if ignored := printable(", ".join(list_setting_variables(os.environ)), 1000):  # first, as it may explain an error
        click.echo(f"warning: init ignores {ignored} in the environment: use options or --set instead", err=True)
    options = CommandLineOptions(**values)
    if not unit_only:
        plan = make_plan(options, find_program(), directory, user)
    elif options == CommandLineOptions():
        plan = make_unit_plan(find_program(), directory, user)
    else:
        raise UsageError("--unit-only takes the settings from the configuration file: pass only --dir or --user")
    if existing := [str(file.path) for file in plan.files if os.path.lexists(file.path)]:
        remedy = _advise_on_existing_files(plan)
        raise UsageError(f"nothing was written, because init never overwrites {', '.join(existing)}: {remedy}")
    directories = [] if plan.owner is None else plan.list_missing_directories()
    if not dry_run:
        create_installation(plan.files, directories, plan.owner)
    document = {
        "dry_run": dry_run,
        "mode": plan.settings.mode,
        "unit": plan.unit.file_name,
        "user": plan.unit.user,
        "files": [{"path": str(file.path), "mode": f"{file.mode:04o}", "text": file.text} for file in plan.files],
        "directories": [str(path) for path in directories],
        "warnings": list(plan.warnings),
        "steps": [asdict(step) for step in remaining_steps(plan)],
    }
    print_document(document, as_json, _print_report)
    return Exit.DONE


def _print_report(document: dict[str, Any]) -> None:
    for file in document["files"]:
        click.echo(f"would write {file['path']}:\n{file['text']}" if document["dry_run"] else f"wrote {file['path']}")
    for directory in document["directories"]:
        click.echo(f"{'would create' if document['dry_run'] else 'created'} {directory} for user {document['user']}")
    for warning in document["warnings"]:
        click.echo(f"warning: {warning}", err=True)
    click.echo("\nRemaining steps:")
    for number, step in enumerate(document["steps"], 1):
        click.echo("\n".join(["", f"# {number}. {step['description']}", *step["commands"]]))


def _advise_on_existing_files(plan: Plan) -> str:
    if not any(os.path.lexists(file.path) for file in plan.config_files):
        return "remove it first"
    if not os.path.lexists(plan.unit_file.path):
        return "pass --dir DIR, or --unit-only to keep the configuration"
    return "pass --dir DIR, or enable and start the existing service"
