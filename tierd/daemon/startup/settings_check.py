"""Decides whether `tierd serve` accepts the settings, without starting it or changing anything.

Each check calls the code that startup runs, so that the two cannot disagree. The bucket, write access and ports that
are in use are not tested, because they depend on the moment and the user; `tierd doctor` tests them.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused, TierdError
from tierd.base.files import is_directory
from tierd.broker.common.ports import RemoteTier
from tierd.broker.network.acceptor import PLAIN, Acceptor, resolve_local_address
from tierd.broker.network.sasl.authenticator import load_token_validator
from tierd.broker.network.tls import TlsListenerConfig
from tierd.broker.partitions.bucket_commit import try_probe
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.registry import Registry
from tierd.config.command_line import CommandLineOptions
from tierd.config.input_files import advise_on_denied_access
from tierd.config.load import NotCompared, SettingsReport
from tierd.config.location_types import HostPort
from tierd.config.model import Settings
from tierd.config.modes import mode_of, source_of
from tierd.config.problems import SettingProblem, with_variable
from tierd.config.serving import load_for_serving
from tierd.config.source_cluster import LINKS
from tierd.config.state_files import REGISTRY
from tierd.config.unknown_names import FIELDS
from tierd.daemon import registry_state, remote_binding
from tierd.daemon.registry_state import last_epoch
from tierd.daemon.startup.data_directories import check_markers, require_known_directory, with_adopted_node_id
from tierd.kafka_client.client_properties import load_source_properties
from tierd.recovery.protection import list_listener_problems, require_intended_plain_text
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.remote.format.views import ClaimState
from tierd.remote.stores.factory import open_store
from tierd.storage.fs.node_and_topic_ids import read_matching_identity
from tierd.storage.fs.posix_disk import PosixDisk

_Check = tuple[str, Callable[[], object]]
"""The path of a setting, and a function that raises TierdError or OSError if startup would refuse it."""
_OTHER_HOST = "to validate the settings of another machine, use `tierd config show`"
_NO_METADATA = "AWS_EC2_METADATA_DISABLED"


def check_settings(options: CommandLineOptions) -> SettingsReport:
    """Return every problem and refusal that `tierd serve` would find in *options*, and the warnings that it would log.

    `settings` of the result is None only if they cannot be loaded. It is set if, for example, a key file is unusable.
    """
    report = load_for_serving(options).reject_refusals()
    if report.settings is None:
        return report
    problems = list(report.problems)
    not_compared = None
    with ExitStack() as stack:
        settings, registry = with_adopted_node_id(report.settings), None
        try:
            registry = stack.enter_context(Registry.open_read_only(settings.state_dir / REGISTRY))
            if registry is not None and settings.remote.url is not None:
                settings = remote_binding.apply_stored_remote(registry, settings)
        except PermissionError as error:
            advice = advise_on_denied_access(settings.state_dir / REGISTRY)
            not_compared = NotCompared(f"cannot access {settings.state_dir}: {error.strerror}", advice)
        except (TierdError, OSError) as error:
            not_compared = NotCompared(str(error))
        problems += list_listener_problems(settings, registry)
        for path, check in _list_checks(settings, registry):
            try:
                check()
            except (TierdError, OSError) as error:
                named, _, reason = str(error).partition(": ")  # some errors start with a more exact path
                problem = (named, None, reason) if named == path or named in FIELDS else (path, None, str(error))
                problems.append(with_variable(SettingProblem(*problem), report.sources))
    warnings = report.warnings if not_compared is None else (*report.warnings, str(not_compared))
    return replace(report, problems=tuple(problems), warnings=warnings, not_compared=not_compared)


def _list_checks(settings: Settings, registry: Registry | None) -> Iterator[_Check]:
    yield from _listener_checks(settings)
    yield from _bucket_checks(settings)
    if settings.access.audit_file is not None:
        yield "tierd.audit.file", partial(_check_audit_file, settings.access.audit_file)
    yield "data", partial(_check_data_dirs, settings)
    if mode_of(settings).reads_broker_files:
        yield "watch.client", partial(check_source_client, settings)
        yield "watch.log.dirs", partial(_check_log_dirs, settings)
    if mode_of(settings).mirrors_cluster:
        yield "mirror.client", partial(check_source_client, settings)
    yield "data", partial(_check_markers, settings, registry)
    if registry is not None:
        yield "mode", partial(registry_state.require_mode, registry, settings.mode, settings.state_dir)
        yield "state", partial(require_known_directory, registry, settings)
        yield "remote.url", partial(remote_binding.require_bound_remote, registry, settings)
        yield "remote.encryption.key.files", partial(require_intended_plain_text, registry, settings)
        yield "topics", partial(check_stored_topics, registry, settings)


def _listener_checks(settings: Settings) -> Iterator[_Check]:
    for name, endpoint in settings.endpoints.items():
        table = settings.find_listener_table(name)
        if endpoint.speaks_tls:
            yield table, partial(TlsListenerConfig, endpoint.tls)
        if endpoint.asks_sasl:
            yield table, partial(load_token_validator, endpoint.sasl)
    checked: dict[str, HostPort] = {}
    for path, address in list_addresses(settings).items():
        yield path, partial(_check_address, path, address, checked)


def _check_address(path: str, address: HostPort, checked: dict[str, HostPort]) -> None:
    try:
        check_address(path, address, checked)
    except StartRefused:
        raise
    except TierdError as error:
        raise TierdError(f"{error}; {_OTHER_HOST}") from error


def _bucket_checks(settings: Settings) -> Iterator[_Check]:
    remote = settings.remote
    yield "remote.encryption.key.files", partial(_check_keys, settings)
    if remote.url is not None:
        yield "remote.s3" if remote.url.startswith("s3:") else "remote.url", partial(_check_store, settings, remote.url)


def _check_keys(settings: Settings) -> None:
    encryption = settings.remote.encryption
    for path in encryption.key_files:
        _reject_pipe(path)
    load_key_ring(encryption.key_files)


def _reject_pipe(path: Path) -> None:
    if path.is_fifo():
        raise StartRefused(f"{path} is a pipe, but a child process reads it each time it starts: use a regular file")


def _check_store(settings: Settings, url: str) -> None:
    if url.startswith("file:"):
        if not is_directory(existing := _nearest_existing(Path(url.removeprefix("file:")))):
            raise StartRefused(f"{existing} is not a directory")
        return
    if (key_file := settings.remote.s3.sse.customer_key_file) is not None:
        _reject_pipe(key_file)
    with _without_instance_metadata():
        open_store(url, settings.remote, disk=PosixDisk(), clock=SystemClock()).store.close()


@contextmanager
def _without_instance_metadata() -> Iterator[None]:
    """Keep botocore from asking the EC2 metadata service for credentials, which takes seconds outside AWS."""
    previous = os.environ.get(_NO_METADATA)
    os.environ[_NO_METADATA] = "true"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[_NO_METADATA]
        else:
            os.environ[_NO_METADATA] = previous


def _nearest_existing(path: Path) -> Path:
    return next(filter(os.path.lexists, (path, *path.parents)))


def _check_audit_file(path: Path) -> None:
    if is_directory(path):
        raise StartRefused(f"{path} is a directory; name a file")
    if not is_directory(path.parent):
        raise StartRefused(f"the directory {path.parent} does not exist; create it")


def _check_data_dirs(settings: Settings) -> None:
    """Check that one directory is usable, and that they belong to this node."""
    if not any(is_directory(_nearest_existing(path)) for path in settings.data_dirs):
        paths = ", ".join(map(str, settings.data_dirs))
        raise StartRefused(f"none of the data directories is a directory or can be created as one: {paths}")
    cluster_id: str | None = None
    for path in settings.data_dirs:
        try:
            meta = read_matching_identity(path, settings.node_id, cluster_id)
        except OSError:
            continue  # startup skips an unreadable directory
        cluster_id = cluster_id or (None if meta is None else meta.cluster_id)


def check_source_client(settings: Settings) -> None:
    """Raise TierdError if the properties for connecting to the archived cluster are invalid. Nothing connects."""
    check_client_properties(settings, load_source_properties(source_of(settings)))


def check_client_properties(settings: Settings, properties: Mapping[str, str]) -> None:
    """Raise UsageError unless the mode's clients accept *properties*. Nothing connects."""
    if mode_of(settings).mirrors_cluster:
        from tierd.kafka_client.connection_settings import connection_settings

        connection_settings(properties)
        if not settings.mirror.client.values:  # only these can name properties that concern librdkafka alone
            return
    from tierd.watch.cluster.cluster_client import ClusterClient

    # Without bootstrap servers, the client validates its properties and connects nowhere.
    offline = {"bootstrap.servers": "", "metadata.broker.list": "", "log_level": "0"}
    ClusterClient({**properties, **offline}, SystemClock())


def _check_markers(settings: Settings, registry: Registry | None) -> None:
    """A state directory of another mode is reported by itself, and an unreadable data directory is skipped."""
    if registry is None or registry_state.stored_mode(registry) in (None, settings.mode):
        with suppress(OSError):
            check_markers(settings, settings.data_dirs)


def _check_log_dirs(settings: Settings) -> None:
    """Check that one log directory is readable, and that each readable one belongs to this node and can be linked."""
    from tierd.watch.pins.pin_manager import read_cluster_id

    watch, cluster_id, unreadable = settings.watch, "", []
    for log_dir, pin_dir in zip(watch.log_dirs, watch.pin_dirs, strict=True):
        try:
            cluster_id = read_cluster_id(log_dir, settings.node_id, cluster_id)
        except StartRefused:
            raise
        except (TierdError, OSError) as error:
            unreadable.append(f"cannot use log directory {log_dir}: {error}")
            continue
        if not is_directory(existing := _nearest_existing(pin_dir)):
            raise StartRefused(
                f"cannot create the pin directory {pin_dir}: {existing} is not a directory; check watch.pin.dir"
            )
        if watch.pin == LINKS and existing.stat().st_dev != log_dir.stat().st_dev:
            remedy = "set watch.pin.dir to a directory on that file system, or set watch.pin=descriptors"
            raise StartRefused(f"{pin_dir} is not on the file system of {log_dir}, as hard links require: {remedy}")
    if len(unreadable) == len(watch.log_dirs):
        raise StartRefused("; ".join([*unreadable, _OTHER_HOST]))


# --- Refuses a startup that cannot provide `tierd.acks.durability=bucket`, for reasons that the settings do not show.
def check_stored_topics(registry: Registry, settings: Settings) -> None:
    """Raise StartRefused if the daemon's settings conflict with the durability of an existing topic.

    Only a running daemon can change a topic. So one that is restored or lacks a suitable bucket rejects writes instead.
    """
    if settings.remote.url is None or last_epoch(registry) is None:
        return
    defaults = replace(settings.topic_defaults, has_conditional_writes=True)
    for row in registry.topics():
        conflict = defaults.find_durability_conflict(defaults.resolve(row.name, row.config, adopted=row.adopted))
        if conflict is not None:
            raise StartRefused(f"topic {row.name}: {conflict}; start with such settings, and change the topic first")


async def check_store(partitions: PartitionManager, tier: RemoteTier) -> None:
    """Raise StartRefused if the daemon's settings ask for that durability, and the server ignores conditions."""
    configured = map(partitions.defaults.resolve, ("", *partitions.defaults.topics))
    settings = next((settings for settings in configured if settings.waits_for_bucket), None)
    if settings is not None and tier.claim.state is ClaimState.HELD:
        await try_probe(partitions, tier)
        if (conflict := partitions.defaults.find_durability_conflict(settings)) is not None:
            raise StartRefused(conflict)


# --- Checks the addresses on which the daemon listens.
def list_addresses(settings: Settings) -> dict[str, HostPort]:
    """Return the addresses by the path of their setting."""
    addresses = {
        f"{settings.find_listener_table(name)}.address": item.address for name, item in settings.endpoints.items()
    }
    if settings.http.address is not None:
        addresses["http.address"] = settings.http.address
    return addresses


def require_free_addresses(settings: Settings) -> None:
    """Open and close each address, without accepting a client. Raise like `Acceptor.open`. Event loop thread only.

    systemd repeats a start that cannot listen. Each attempt must not load the logs and claim the bucket first.
    """
    checked: dict[str, HostPort] = {}
    for path, address in list_addresses(settings).items():
        try:
            check_address(path, address, checked)
            with closing(Acceptor(PLAIN, lambda *_: None)) as probe:
                probe.open(address.host, address.port)
        except TierdError as error:
            error.args = (f"{path}: {error}",)
            raise


def check_address(path: str, address: HostPort, checked: dict[str, HostPort]) -> None:
    """Check that the host is local and that no address in *checked* overlaps, and add it. Its port is not bound."""
    own = HostPort(resolve_local_address(address.host, address.port), address.port)
    for other_path, other in checked.items():
        if own.port and own.port == other.port and (_covers(own, other) or _covers(other, own)):
            raise StartRefused(f"{address} overlaps {other_path}; choose another port")
    checked[path] = own


def _covers(outer: HostPort, inner: HostPort) -> bool:
    return outer.host == inner.host or (outer.is_wildcard and (":" in outer.host or ":" not in inner.host))
