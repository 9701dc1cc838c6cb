"""Checks the addresses on which the daemon listens."""

from contextlib import closing

from tierd.base.errors import StartRefused, TierdError
from tierd.broker.network.acceptor import PLAIN, Acceptor, resolve_local_address
from tierd.config.location_types import HostPort
from tierd.config.model import Settings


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
