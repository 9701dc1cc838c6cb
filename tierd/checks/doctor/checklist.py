"""The order of the checks, and which depend on which. The other modules of this package probe and judge."""

import errno
import os
import re
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import SecretStr

from tierd import native
from tierd.base.clock import Clock
from tierd.base.errors import StartRefused, TierdError
from tierd.base.files import Disk, path_exists
from tierd.checks.doctor import bucket as bucket_checks
from tierd.checks.doctor import host
from tierd.checks.doctor.azure import AzureChecklist
from tierd.checks.doctor.bucket import ServerChecklist, StoredState, judge_wal, read_stored_state
from tierd.checks.doctor.host import Directory
from tierd.checks.doctor.kafka import judge_reports
from tierd.checks.doctor.results import (
    NEEDS_WRITES,
    REQUEST_TIMEOUT_S,
    Result,
    Runner,
    Status,
    blocked_by,
    failed,
    list_names,
    not_checked,
    passed,
    warned,
)
from tierd.checks.doctor.service import (
    UNIT_DIRECTORIES,
    Service,
    Unit,
    User,
    acting_as,
    explain_unused_unit,
    find_daemon,
    find_service,
    find_unit,
    judge_service,
)
from tierd.config import bucket as azure
from tierd.config.command_line import DEFAULT_CONFIG, CommandLineOptions
from tierd.config.input_files import advise_on_denied_access, advise_sudo
from tierd.config.load import SettingsReport, load
from tierd.config.location_types import HostPort
from tierd.config.model import Settings, daemon_settings, get_value
from tierd.config.modes import describe_mode, log_dirs_of, mode_of, source_of, writes_wal
from tierd.config.source_cluster import LINKS, is_secret
from tierd.config.state_files import REGISTRY
from tierd.daemon.startup.settings_check import check_settings, list_addresses
from tierd.remote.format.node_reports import read_nodes
from tierd.remote.stores.factory import Bucket, open_store
from tierd.remote.wrappers.rate_limits import RateLimits
from tierd.storage.format.file_names import META_PROPERTIES
from tierd.storage.fs.database import DatabaseDamaged
from tierd.watch.pins.pin_manager import read_cluster_id

_DISK_REMEDY = "check the file system and its disk"
_SERVE_OPTIONS = "pass the same -c FILE or options as to `tierd serve`"
_UNIT_VARIABLE = re.compile(r"(AWS|AZURE)_\w+|REQUESTS_CA_BUNDLE|TIERD_\w+|(?i:(https?|no)_proxy)")
_AWS_CREDENTIALS = frozenset({"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_PROFILE"})
_SECRET_VARIABLES = ("AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_CONTAINER_AUTHORIZATION_TOKEN")


@dataclass(frozen=True, slots=True, kw_only=True)
class DoctorRequest:
    options: CommandLineOptions
    environment_file: Path | None
    """The one that belongs to the configuration file, if it exists."""
    read_environment_file: Callable[[Path], Mapping[str, str]]
    find_ignored_lines: Callable[[Path], Sequence[str]]
    request_status: Callable[[Path], Mapping[str, Any]]
    """Takes the path of the control socket."""
    user: User | None = None
    dry_run: bool = False


class _StillSwitched(Exception):
    """A check missed its deadline while it acted as the service's user, so the process still has that user's rights."""


def run_checks(request: DoctorRequest, runner: Runner, disk: Disk, clock: Clock) -> None:
    """Report the result of every check that applies to the installation to *runner*."""
    config = request.options.config
    unit = None if config is None else find_unit(config, DEFAULT_CONFIG, (*UNIT_DIRECTORIES, config.parent))
    unused_unit = None
    if unit is not None and unit.path.parent not in UNIT_DIRECTORIES and request.user is None:
        unused_unit = explain_unused_unit(unit)
        unit = None if unused_unit else unit
    variables, files = ({}, []) if unit is None else (unit.variables, unit.environment_files)
    denied_files = [path for path in files if os.path.exists(path) and not os.access(path, os.R_OK)]
    for path in files:
        variables |= {} if path in denied_files else request.read_environment_file(path)
    variables = {
        name: value for name, value in variables.items() if _UNIT_VARIABLE.fullmatch(name) and "\0" not in value
    }
    own = {name: value for name, value in variables.items() if name.startswith("TIERD_")}
    options = replace(request.options, environment={**request.options.environment, **own})
    candidates = (path.absolute() for path in (*files, request.environment_file) if path and os.path.exists(path))
    existing_files = list(dict.fromkeys(candidates))
    request = replace(request, environment_file=next(iter(existing_files), None))
    ignored_lines = [line for path in existing_files for line in request.find_ignored_lines(path)]
    with _environment(variables):
        if (settings := _check_configuration(options, runner, denied_files, ignored_lines)) is None:
            runner.report("other checks", blocked_by("configuration"))
            return
        try:
            _Checklist(request, runner, settings, unit, variables, disk, clock).run(unused_unit)
        except _StillSwitched as error:
            runner.report("other checks", blocked_by(str(error)))


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set *variables* in the process environment, where the SDKs read them. Two sets of credentials are not mixed."""
    credentials = _AWS_CREDENTIALS, azure.CREDENTIAL_VARIABLES
    replaced = set(variables).union(*(names for names in credentials if not names.isdisjoint(variables)))
    before = {name: os.environ.pop(name) for name in replaced if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)


def _check_configuration(
    options: CommandLineOptions, runner: Runner, denied_files: Sequence[Path], ignored_lines: Sequence[str]
) -> Settings | None:
    """Report a result for each problem and warning. Return the settings if they can be loaded."""
    report = runner.attempt(lambda: check_settings(_with_stored_options(options)))
    if isinstance(report, str):
        runner.report("configuration", failed(report, "check the files, hosts and commands that the settings name"))
        return None
    if report.settings is not None:
        runner.secrets = list(_list_secrets(report.settings))
    results = [failed(str(problem), f"correct the setting, or {_SERVE_OPTIONS}") for problem in report.problems]
    results += _judge_warnings(report)
    results += [warned(line, "edit the file, and restart the daemon") for line in ignored_lines]
    if denied_files:
        results.append(not_checked(f"cannot read {list_names(denied_files)}", "run as root"))
    if not results and report.settings is not None:
        subject = "the settings are" if options.config is None else f"{options.config} is"
        results.append(passed(f"{subject} valid for {report.settings.mode} mode"))
    for result in results:
        runner.report("configuration", result)
    return report.settings


def _judge_warnings(report: SettingsReport) -> Iterator[Result]:
    skipped = report.not_compared
    for warning in report.warnings if skipped is None else report.warnings[:-1]:
        yield warned(warning, "change the setting, unless this is intended")
    if skipped is not None:
        yield not_checked(skipped.reason, skipped.remedy or "see the state check")


def _with_stored_options(options: CommandLineOptions) -> CommandLineOptions:
    """Take a missing mode, bucket and data directories from the state directory.

    With a configuration file, nothing is taken.
    """
    if options.config is not None:
        return options
    try:
        given = load(options)
        state = read_stored_state(given)
    except TierdError, OSError:
        return options  # the checks report it
    if "mode" not in given.model_fields_set:
        options = replace(options, mode=state.mode)
    if given.remote.url is None:
        options = replace(options, remote=state.settings.remote.url)
    if not given.data_dirs and state.mode is not None and describe_mode(state.mode).owns_logs:
        options = replace(options, data=tuple(path for path in state.data_dirs.values() if path is not None))
    return options


def _list_secrets(settings: Settings) -> Iterator[str]:
    values = (get_value(field, settings) for field in daemon_settings())
    yield from (value.get_secret_value() for value in values if isinstance(value, SecretStr))
    yield from (value for name, value in source_of(settings).client.values.items() if is_secret(name))
    yield from (os.environ.get(name, "") for name in (*_SECRET_VARIABLES, *azure.SECRET_VARIABLES))


def _find_server_checklist(url: str) -> type[ServerChecklist[Any]] | None:
    if url.startswith("s3:"):
        from tierd.checks.doctor.s3 import S3Checklist

        return S3Checklist
    return AzureChecklist if url.startswith("az:") else None


class _Checklist:
    """The checks after that of the configuration. Their probes store what later checks need."""

    def __init__(
        self,
        request: DoctorRequest,
        runner: Runner,
        settings: Settings,
        unit: Unit | None,
        unit_variables: Mapping[str, str],
        disk: Disk,
        clock: Clock,
    ) -> None:
        self._request, self._runner, self._disk, self._clock = request, runner, disk, clock
        self._unit, self._unit_variables = unit, unit_variables
        self._settings = settings
        self._state: StoredState | None = None
        self._service: Service | None = None
        self._logs: host.LogContents | None = None
        self._cluster_id = ""

    def run(self, unused_unit: str | None) -> None:
        """Run the checks that apply to the mode.

        *unused_unit* says why the unit next to the configuration file is ignored, if it is.
        """
        self._runner.run("state", self._read_state, _DISK_REMEDY)
        if self._state is not None and self._state.mode not in (None, self._settings.mode):
            self._runner.report("other checks", blocked_by("state"))
            return
        check_user = partial(self._find_service, unused_unit)
        self._runner.run(
            "service user", check_user, f"create it with `{advise_sudo()}useradd --system`, or correct the unit"
        )
        self._check_daemon()
        self._check_directories()
        self._check_disks()
        self._runner.run("open files", self._check_open_files, _DISK_REMEDY)
        self._runner.run("inotify", self._check_inotify, _DISK_REMEDY)
        self._runner.report("decoder", check_decoder())
        if mode_of(self._settings).reads_broker_files:
            self._check_log_directories()
        if mode_of(self._settings).has_source:
            self._check_kafka()
        self._check_bucket()

    def _read_state(self) -> Result:
        state_dir = self._settings.state_dir
        try:
            self._state = state = read_stored_state(self._settings)
        except DatabaseDamaged as error:
            return failed(str(error), "restore the registry from a backup")
        except PermissionError as error:
            remedy = advise_on_denied_access(state_dir / REGISTRY)
            return not_checked(f"cannot read the registry in {state_dir}: {error.strerror}", remedy)
        except StartRefused as error:
            return not_checked(f"cannot read the registry: {error}", "run as root or as the service's user")
        self._settings = settings = state.settings
        if state.mode is None:
            return passed(f"tierd has not started in {state_dir} yet")
        if state.mode != settings.mode:
            return failed(f"{state_dir} was used in {state.mode} mode, not in {settings.mode} mode", _SERVE_OPTIONS)
        for path in settings.data_dirs:
            if path in state.data_dirs.values() and not path_exists(path / META_PROPERTIES):
                return failed(
                    f"data directory {path} was in use, but has no {META_PROPERTIES}",
                    "mount its disk, or start once with --lost DIR if it is permanently lost",
                )
        return passed(f"{state_dir} has the registry of a daemon in {state.mode} mode")

    def _find_service(self, unused_unit: str | None) -> Result:
        self._service = find_service(self._settings, self._unit, self._request.user)
        return judge_service(self._service, unused_unit)

    def _check_daemon(self) -> None:
        """Check the health of the running daemon or, if there is none, its ports."""
        path = self._settings.control_socket
        try:
            is_running = find_daemon(path) is not None
        except OSError as error:
            remedy = advise_on_denied_access(path) if isinstance(error, PermissionError) else DAEMON_REMEDY
            self._runner.report("daemon", not_checked(f"cannot connect to {path}: {error.strerror}", remedy))
            return
        if is_running:
            request_status = self._request.request_status
            self._runner.run("daemon", lambda: judge_health(request_status(path)), DAEMON_REMEDY)
            return
        for setting, address in list_addresses(self._settings).items():
            self._runner.run("ports", partial(check_port, setting, address), f"correct {setting}")

    def _run_as_service(self, check: str, probe: Callable[[User], Result]) -> None:
        service = self._service
        if service is None:
            self._runner.report(check, blocked_by("service user"))
            return

        user, restored = service.user, threading.Event()
        needs_switch = os.geteuid() != user.uid

        def switched() -> Result:
            with ExitStack() as stack:
                stack.callback(restored.set)
                try:
                    stack.enter_context(acting_as(user))
                except OSError:
                    return not_checked(f"cannot act as {user.name}", f"run as root or as {user.name}")
                return probe(user)

        self._runner.run(check, switched, _DISK_REMEDY)
        if needs_switch and not restored.is_set():
            raise _StillSwitched(check)

    def _check_directories(self) -> None:
        for directory in host.list_directories(self._settings):
            self._run_as_service("ownership", partial(host.check_directory, directory, unit=self._unit))
        if files := host.list_configured_files(self._settings, self._request.options.config):
            self._run_as_service("ownership", partial(host.check_files, files))

    def _check_disks(self) -> None:
        groups = self._runner.attempt(lambda: host.group_by_file_system(host.list_directories(self._settings)))
        if isinstance(groups, str):
            self._runner.report("free space", failed(groups, _DISK_REMEDY))
            self._runner.report("fsync", blocked_by("free space"))
            return
        for group in groups:
            self._runner.run("free space", partial(self._check_space, group), _DISK_REMEDY)
            self._runner.run("fsync", partial(self._check_fsync, group[0].path), _DISK_REMEDY)

    def _check_space(self, group: Sequence[Directory]) -> Result:
        return host.judge_space(group, host.measure_space(group), self._settings)

    def _check_fsync(self, path: Path) -> Result:
        if self._request.dry_run:
            return NEEDS_WRITES
        try:
            return host.judge_fsync(path, host.measure_fsync_ms(path))
        except PermissionError:
            return not_checked(f"this user cannot write to {path}", "run as root or as the service's user")

    def _check_open_files(self) -> Result:
        settings, service = self._settings, self._service
        try:
            self._logs = host.list_logs(log_dirs_of(settings))
        except OSError as error:
            return not_checked(f"cannot count the partitions: {error}", "fix that, or run as root")
        if service is None:
            return blocked_by("service user")
        if service.open_files is None:
            return not_checked("cannot read the daemon's limit", "run as root or as its user, in its container")
        partitions = len(self._logs.partitions)
        return host.judge_open_files(service.open_files, service.open_files_source, partitions, settings)

    def _check_inotify(self) -> Result:
        if not mode_of(self._settings).reads_broker_files:
            return passed(f"{self._settings.mode} mode does not use inotify")
        if self._logs is None:
            return blocked_by("open files")
        try:
            max_watches, max_instances = host.read_inotify_limits()
        except OSError as error:
            return not_checked(f"cannot read the limits: {error}", "run where /proc/sys is mounted")
        return host.judge_inotify(
            max_watches, max_instances, self._logs.directories, len(self._settings.watch.log_dirs)
        )

    def _check_log_directories(self) -> None:
        watch = self._settings.watch
        for log_dir, pin_dir in zip(watch.log_dirs, watch.pin_dirs, strict=True):
            remedy = "start Kafka once, or correct watch.log.dirs and node.id"
            self._runner.run("log directory", partial(self._check_identity, log_dir), remedy)
            if watch.pin == LINKS:
                self._run_as_service("hard links", partial(self._check_hard_link, log_dir, pin_dir))

    def _check_identity(self, log_dir: Path) -> Result:
        try:
            self._cluster_id = read_cluster_id(log_dir, self._settings.node_id, self._cluster_id)
        except PermissionError:
            return not_checked(f"this user cannot read {log_dir}", "run as root or as the service's user")
        return passed(f"{log_dir} belongs to node {self._settings.node_id}")

    def _check_hard_link(self, log_dir: Path, pin_dir: Path, _: User) -> Result:
        return host.check_hard_link(self._disk, log_dir, pin_dir, self._unit, dry_run=self._request.dry_run)

    def _check_kafka(self) -> None:
        from tierd.checks.doctor.kafka import KafkaProbes, MirrorProbes

        topics = {name.topic for name in self._logs.partitions} if self._logs else None
        kind = MirrorProbes if mode_of(self._settings).mirrors_cluster else KafkaProbes
        stored_id = None if self._state is None else self._state.source_cluster_id
        probes = kind(source_of(self._settings), topics, self._cluster_id or stored_id)
        certificate = self._runner.attempt(lambda: probes.check_certificate(self._clock.now_ms()))
        if isinstance(certificate, Result):  # the next check reports files that cannot be loaded
            self._runner.report("kafka certificate", certificate)
        is_connected = self._runner.run("kafka", probes.check_connection, probes.connection_remedy)
        self._cluster_id = self._cluster_id or probes.listing.cluster_id or ""
        self._runner.run_in_turn(probes.list_checks(), probes.connection_remedy, None if is_connected else "kafka")

    def _check_bucket(self) -> None:
        remote = self._settings.remote
        if remote.url is None:
            unknown = self._state is None
            no_bucket = warned("no bucket is configured, so all data stays on the local disk", "set remote.url")
            self._runner.report("bucket", blocked_by("state") if unknown else no_bucket)
            return
        timeout_ms = min(remote.request_timeout_ms, REQUEST_TIMEOUT_S * 1000)
        open_bucket = partial(
            open_store,
            remote.url,
            remote.model_copy(update={"request_timeout_ms": timeout_ms}),
            disk=self._disk,
            clock=self._clock,
            limits=RateLimits(self._clock),  # the configured limits could make a probe miss its deadline
        )
        checklist = _find_server_checklist(remote.url)
        is_wal_judged_later = checklist is not None and writes_wal(self._settings)
        if mode_of(self._settings).owns_logs and not is_wal_judged_later:
            self._runner.report("wal", judge_wal(self._settings))
        if checklist is not None:
            variables = None if self._unit is None else self._unit_variables
            checks = checklist(
                self._settings,
                open_bucket,
                variables,
                self._clock,
                dry_run=self._request.dry_run,
                environment_file=self._request.environment_file,
            )
            checks.run(self._runner, self._check_owner)
            return
        with closing((bucket := open_bucket()).store):
            self._runner.run("bucket", partial(bucket_checks.check_directory_bucket, self._settings), _DISK_REMEDY)
            self._runner.report("clock", passed("a directory bucket uses the local clock"))
            self._run_as_service("archive", lambda _: self._check_owner(bucket))

    def _check_owner(self, bucket: Bucket) -> Result:
        if self._state is None:
            return blocked_by("state")
        has_partitions = self._logs is not None and bool(self._logs.partitions)
        cluster_id = self._cluster_id or None
        owner = bucket_checks.check_owner(bucket, self._state, cluster_id=cluster_id, has_partitions=has_partitions)
        if owner.status is Status.PASS and mode_of(self._settings).has_source:
            return judge_reports(read_nodes(bucket.store, bucket.keys)) or owner
        return owner


# --- Checks that a running daemon is healthy, or else that the ports of one that would start are free.
DAEMON_REMEDY = "see `tierd status` and the daemon's log; if you have corrected its settings or credentials, restart it"


def judge_health(status: Mapping[str, Any]) -> Result:
    """Judge the daemon's response to a status request."""
    health = status.get("health")
    if not health:
        return not_checked("the running daemon does not report its health", "restart it with this release")
    if health["status"] != "ok":
        reasons = list_names(health["reasons"])
        return failed(f"the running daemon is {health['status'].upper()}: {reasons}", DAEMON_REMEDY)
    if status.get("tierer_responding") is False:
        return failed("the tierer of the running daemon does not respond", DAEMON_REMEDY)
    return passed("the running daemon is healthy")


def check_port(path: str, address: HostPort) -> Result:
    """Bind *address*, the value of the setting *path*. The probe does not listen, so it cannot obstruct a startup."""
    try:
        family, kind, protocol, _, resolved = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(resolved)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            remedy = f"stop the process that listens there (`ss -ltnp` names it), or change {path}"
            return failed(f"{address} is in use", remedy)
        remedy = "run as root" if isinstance(error, PermissionError) else f"correct {path}"
        return not_checked(f"cannot bind {address}: {error.strerror}", remedy)
    return passed(f"{address} ({path}) is free")


# --- Checks whether the modules that decode records are compiled, or run as slower source.
def check_decoder() -> Result:
    if (reason := native.explain_uncompiled()) is None:
        return passed("records are decoded by compiled modules")
    if native.is_disabled():
        return passed(f"records are decoded by uncompiled Python, because {reason}")
    return warned(
        f"records are decoded slowly by uncompiled Python, because {reason}",
        "install a C compiler and Python's headers, and install tierd again",
    )
