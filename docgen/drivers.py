"""Writes the table of network drivers, from the data by which gale-lb treats each card."""

from collections import defaultdict
from collections.abc import Iterator

from docgen.markdown import ROOT, Sections, table
from gale.core.machine.drivers import TABLE, Driver, Native, Redirects

PAGE = ROOT / "docs" / "NETWORKS.md"


def _cells(driver: Driver) -> tuple[str, ...]:
    basis = "run in qemu" if driver.was_run else "only read"
    if driver.native is Native.NO:
        return "TC", "no", "", basis
    hook = "XDP" if driver.native is Native.YES else "XDP (TC in Linux 6.1)"
    redirects = Redirects.YES if driver.redirects is Redirects.WITH_PROGRAM else driver.redirects
    resets = "yes" if driver.resets_link else "no"
    return f"TC: the driver {driver.obstacle}" if driver.obstacle else hook, redirects.value, resets, basis


def _drivers() -> Iterator[str]:
    names = defaultdict[tuple[str, ...], list[str]](list)
    for driver in TABLE:
        names[_cells(driver)] += [f"`{name}`" for name in driver.names]
    rows = ((", ".join(alike), *cells) for cells, alike in names.items())
    yield table(("driver", "hook", "receives redirects", "first XDP program resets the link", "driver was"), rows)


SECTIONS: Sections = {"drivers": _drivers}
