"""Keeps tierd's listeners in watch mode off the addresses of the Kafka broker on the same machine.

Whichever process binds a shared address first keeps the other from starting, and the other may be Kafka.
"""

import ipaddress
from collections.abc import Sequence
from pathlib import Path

from tierd.config.listeners import Endpoint
from tierd.config.location_types import LOOPBACK, Address, Addresses, HostPort
from tierd.config.problems import SettingsDraft

_HOSTS_FILE = Path("/etc/hosts")


def avoid_broker_addresses(draft: SettingsDraft, broker_listeners: Sequence[HostPort]) -> None:
    """Report the configured addresses that collide with the broker's."""
    try:
        bootstrap = Addresses().read(draft.daemon.get("watch.bootstrap", ()))
    except ValueError:
        bootstrap = ()  # reported when the settings are built

    def find_collision(address: HostPort) -> HostPort | None:
        # A bootstrap address may belong to another machine, in which case a wildcard listener does not collide with it.
        local = (other for other in bootstrap if other.is_loopback or not address.is_wildcard)
        return next((other for other in (*broker_listeners, *local) if _collides(address, other)), None)

    default = Endpoint().address
    named = {f"listeners.{path.split('.')[1]}.address" for path in draft.daemon if path.startswith("listeners.")}
    for path in ("listener.address", *sorted(named), "http.address"):
        try:
            address = Address().read(draft.daemon.get(path, default if path in named else None))
        except ValueError:
            continue  # not set, or reported when the settings are built
        if (other := find_collision(address)) is not None:
            draft.wrong(path, address, f"the Kafka broker listens on {other}; choose another port")


def _collides(own: HostPort, broker: HostPort) -> bool:
    if not own.port or own.port != broker.port:
        return False
    if broker.is_wildcard:  # the JVM binds both IPv4 and IPv6
        return True
    if own.is_wildcard:
        return ":" in own.host or ":" not in broker.host
    return not _resolve_locally(own.host).isdisjoint(_resolve_locally(broker.host))


def _resolve_locally(host: str) -> set[str]:
    """Return *host* and its addresses in the hosts file. DNS is not used, because every command loads the settings."""
    try:
        return {str(ipaddress.ip_address(host))}
    except ValueError:
        name = host.lower()
    try:
        lines = _HOSTS_FILE.read_text("latin-1").lower().splitlines()
    except OSError:
        lines = []
    entries = [line.partition("#")[0].split() for line in lines]
    loopback = [LOOPBACK, "::1"] if name == "localhost" else []
    return {name, *loopback, *(entry[0] for entry in entries if name in entry[1:])}
