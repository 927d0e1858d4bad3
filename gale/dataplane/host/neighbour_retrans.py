"""Makes the kernel ask for missing neighbours five times a second instead of once (retrans_time_ms).

After a link failure, load balancers so reach each other sooner. The earlier value is restored when gale-lb ends.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gale.errors import HostError

RETRANS_MS = 200
"""A whole number of kernel ticks, so that the setting reads back as it was written."""

_DEFAULT = "default"  # the setting of new interfaces; only the first network namespace shows it
_USUAL_MS = 1_000
_ROOT = Path("/proc/sys/net")
_VERSIONS = ("ipv4", "ipv6")


@contextmanager
def quick_neighbours(interface: str) -> Iterator[None]:
    """Hold the setting inside the `with` block. Raises HostError if it cannot be set."""
    with ExitStack() as stack:
        for version in _present(interface):
            before = _before(version, interface)
            _write(version, interface, RETRANS_MS)
            stack.callback(_restore, version, interface, before)
        yield


def keep_quick(interface: str) -> tuple[str, ...]:
    """Set it again where somebody has reset it, or the interface is new. Returns the paths of these settings.

    Raises HostError if one cannot be set.
    """
    lost = [version for version in _present(interface) if _read(version, interface) != RETRANS_MS]
    for version in lost:
        _write(version, interface, RETRANS_MS)
    return tuple(str(_setting(version, interface)) for version in lost)


def put_back(interface: str) -> None:
    """Restore the default that a killed gale-lb has left changed."""
    for version in _present(interface):
        _restore(version, interface, _usual(version))


def _restore(version: str, interface: str, value: int) -> None:
    """Write this value, unless an operator has changed gale's since."""
    if _setting(version, interface).exists() and _read(version, interface) == RETRANS_MS:
        _write(version, interface, value)


def _present(interface: str) -> list[str]:
    """The IP versions that the interface has. IPv6 may be off."""
    return [version for version in _VERSIONS if _setting(version, interface).exists()]


def _before(version: str, interface: str) -> int:
    """The value to restore. A killed gale-lb may have left its own; then it is the default."""
    value = _read(version, interface)
    return _usual(version) if value == RETRANS_MS else value


def _usual(version: str) -> int:
    return _read(version, _DEFAULT) if _setting(version, _DEFAULT).exists() else _USUAL_MS


def _setting(version: str, interface: str) -> Path:
    return _ROOT / version / "neigh" / interface / "retrans_time_ms"


def _read(version: str, interface: str) -> int:
    return int(_setting(version, interface).read_text())


def _write(version: str, interface: str, value: int) -> None:
    path = _setting(version, interface)
    if not path.exists():  # the interface is gone
        return
    try:
        path.write_text(str(value))
    except OSError as error:
        raise HostError(f"{path} cannot be set to {value}: {error.strerror}: run as root") from error
