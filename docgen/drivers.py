"""Writes the table of network drivers, from the data by which gale-lb treats each card."""

from collections.abc import Iterator

from docgen.markdown import ROOT, Sections, table
from gale.core.machine.drivers import TABLE, Driver, Native

PAGE = ROOT / "docs" / "NETWORKS.md"


def _row(driver: Driver) -> tuple[str, ...]:
    names, basis = ", ".join(f"`{name}`" for name in driver.names), "run under qemu" if driver.was_run else "only read"
    if driver.native is Native.NO or driver.obstacle:
        hook = f"TC: the driver {driver.obstacle or 'has no XDP'}"
    else:
        hook = "XDP" if driver.native is Native.YES else "XDP; TC in Linux 6.1"
    resets = "" if driver.native is Native.NO else "yes" if driver.resets_link else "no"
    return names, hook, driver.redirects.value, resets, basis


def _drivers() -> Iterator[str]:
    yield table(("driver", "hook", "takes redirects", "first XDP program resets the link", "basis"), map(_row, TABLE))


SECTIONS: Sections = {"drivers": _drivers}
