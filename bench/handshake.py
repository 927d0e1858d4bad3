"""Measures connections whose handshake gale answers: those routed by server name, and those during a SYN flood.

The first table compares the figures with their aims, and the last one shows what each setting of `syn_cookies` does to
honest clients. A missed aim is reported in its row and on standard error. The figures are stored in any case.
"""

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import click

from bench import contestants, handshake_lab, handshake_packets, packages
from bench.forwarder_lab import ForwarderLab, forwarder_lab
from bench.handshake_lab import FLOODED_PORTS, HAPROXY, NAMED, PLAIN, WEB_PORTS
from bench.honest_clients import client_hello
from bench.minimal_endpoints import minimal_connection_us, prepare
from gale.errors import GaleError
from gale_lab.clients.server import raise_open_files
from tests.support.about import about

CONNECTION_AIM, NAMED_PACKET_AIM, OTHER_PACKET_AIM = 0.25, 1.25, 1.03
"""These are the highest ratios that meet the aims."""
MISSED = "MISSED"
PARTS = ("packets", "connections", "floods")

Row = dict[str, float | str]
Table = dict[str, Row]


@dataclass(frozen=True)
class Effort:
    """An Effort says how much is measured."""

    rounds: int
    flood_s: int
    named_loads: int
    other_loads: int
    many_flows: int


FULL, QUICK = Effort(3, 3, 4, 16, 1 << 16), Effort(1, 1, 1, 2, 1 << 13)


def compared(pairs: list[tuple[float, float]], aim: float) -> Row:
    """Return the row for pairs of adjacent measurements, each of gale and of what it is compared with."""
    ratio = median(ours / theirs for ours, theirs in pairs)
    return {
        "gale": round(median(ours for ours, _ in pairs), 1),
        "beside": round(median(theirs for _, theirs in pairs), 1),
        "ratio": f"{ratio:.2f}",
        "aim": f"at most {aim}",
        "result": "met" if ratio <= aim else MISSED,
    }


def packet_rows(effort: Effort) -> Iterator[tuple[str, Row]]:
    for case, pairs in handshake_packets.named_beside_plain(effort.named_loads, effort.many_flows).items():
        yield f"ns for a named packet {case}, beside plain l4", compared(pairs, NAMED_PACKET_AIM)
    for other in handshake_packets.others_beside_release(effort.other_loads):
        row = compared([(other.ratio * other.then_ns, other.then_ns)], OTHER_PACKET_AIM)
        row["ratio"] = f"{other.ratio:.2f} ± {other.margin:.2f}"
        yield f"ns for another service's packet, {other.case}, beside 0.4.0", row


def connection_rows(testbed: ForwarderLab, effort: Effort) -> Iterator[tuple[str, Row]]:
    """Measure the CPU time for a new connection. HAProxy has its turns while gale is detached."""
    ports = {**WEB_PORTS, PLAIN: testbed.port("l4")}
    taken_us = defaultdict[tuple[str, str], list[float]](list)

    def measure(contestant: str) -> None:
        port, turn = ports[contestant], sum(map(len, taken_us.values()))
        handshake_lab.real_connection_us(testbed, port, 0.5)  # Both programs still have work to do after their start.
        taken_us["Linux sockets", contestant].append(handshake_lab.real_connection_us(testbed, port, 1))
        taken_us["minimal endpoints", contestant].append(minimal_connection_us(testbed, port, turn, client_hello()))

    for _ in range(effort.rounds):
        with handshake_lab.gale(testbed):
            measure(NAMED)
            measure(PLAIN)
        with handshake_lab.haproxy(testbed):
            measure(HAPROXY)
    for ends in ("Linux sockets", "minimal endpoints"):
        named, plain, proxied = (taken_us[ends, contestant] for contestant in (NAMED, PLAIN, HAPROXY))
        row = compared(list(zip(named, proxied, strict=True)), CONNECTION_AIM)
        yield f"µs of CPU for a new named connection between {ends}, beside HAProxy", row
        yield f"the same for plain l4 between {ends}", {"gale": round(median(plain), 1)}


def flood_rows(testbed: ForwarderLab, effort: Effort) -> tuple[Table, Table]:
    """Return the table of the largest flood, and that of the settings."""
    with handshake_lab.gale(testbed):
        by_setting = dict(handshake_lab.served_by_setting(testbed, min(2, effort.flood_s)))
        largest = {
            contestant: handshake_lab.served_in_largest_flood(testbed, contestant, effort.flood_s)
            for contestant in ("auto", "always", NAMED, "off")
        }
    with handshake_lab.haproxy(testbed):
        largest[HAPROXY] = handshake_lab.served_in_largest_flood(testbed, HAPROXY, effort.flood_s)
    floods = Table()
    for contestant in FLOODED_PORTS:
        served, rate, lost = largest[contestant]
        row: Row = {
            "forged SYNs/s": round(rate, 1),
            "frames lost by the link": lost,
            "served at the first try, %": round(served, 1),
        }
        if contestant not in ("off", HAPROXY):
            row |= {"aim": "all", "result": "met" if served == 100 else MISSED}
        floods[f'syn_cookies = "{contestant}"' if contestant in handshake_lab.SETTINGS else contestant] = row
    settings: Table = {
        situation: {f'served with "{setting}", %': round(served, 1) for setting, served in row.items()}
        for situation, row in by_setting.items()
    }
    return floods, settings


def measure(parts: tuple[str, ...], effort: Effort) -> list[Table]:
    costs = dict(packet_rows(effort)) if "packets" in parts else {}
    if parts == ("packets",):
        return [costs]
    packages.install()
    raise_open_files()
    with forwarder_lab("gale-handshake") as testbed:
        handshake_lab.add_services(testbed)
        contestants.detach_gale(testbed)
        prepare(testbed)
        if "connections" in parts:
            costs = dict(connection_rows(testbed, effort)) | costs
        return [costs, *(flood_rows(testbed, effort) if "floods" in parts else ())]


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Run one short round.")
@click.option("--only", type=click.Choice(PARTS), multiple=True, help="Measure only this. It may be repeated.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, only: tuple[str, ...], file: Path | None) -> None:
    effort = QUICK if quick else FULL
    try:
        tables = measure(only or PARTS, effort)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    rows = {label: row for table in tables for label, row in table.items()}
    for label, row in rows.items():
        click.echo(f"{label}: " + ", ".join(f"{name} {value}" for name, value in row.items()))
    for label in (label for label, row in rows.items() if row.get("result") == MISSED):
        click.echo(f"aim missed: {label}", err=True)
    if file:
        metadata = about("python -m bench.handshake", contestants.versions())
        file.write_text(json.dumps({"about": metadata, "results": tables, "rounds": effort.rounds}, indent=1) + "\n")


if __name__ == "__main__":
    main()
