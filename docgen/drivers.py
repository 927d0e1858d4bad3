"""Writes the table of network drivers, from the data by which gale-lb treats each card."""

from collections import defaultdict
from collections.abc import Iterator

from docgen.markdown import ROOT, Sections, table
from gale.core.machine.drivers import TABLE, Driver, Native

PAGE = ROOT / "docs" / "NETWORKS.md"


def _cells(driver: Driver) -> tuple[str, ...]:
    basis = "run in qemu" if driver.was_run else "read"
    if driver.native is Native.NO or driver.obstacle:
        return f"TC, because it {driver.obstacle or 'has no XDP'}", "", "", basis
    hook = "XDP" if driver.native is Native.YES else "XDP, but TC in Linux 6.1"
    return hook, driver.redirects.value, "yes" if driver.resets_link else "no", basis


def _drivers() -> Iterator[str]:
    names = defaultdict[tuple[str, ...], list[str]](list)
    for driver in TABLE:
        names[_cells(driver)] += [f"`{name}`" for name in driver.names]
    rows = ((", ".join(alike), *cells) for cells, alike in names.items())
    yield table(("driver", "hook", "takes redirects", "resets at first", "basis"), rows)


SECTIONS: Sections = {"drivers": _drivers}
