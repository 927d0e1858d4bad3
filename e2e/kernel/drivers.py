"""Runs gale on real network drivers and on stacked interfaces. `scripts/kernel-e2e cards` starts it."""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel import cards
from e2e.kernel.__main__ import report
from e2e.kernel.cards import BOND, CLIENTS, GALE, PORT, PRIVATE, REQUESTS, Case, Row, Version
from e2e.kernel.fork_server import PID_FILE
from e2e.kernel.guest import Guest, guest_in
from e2e.kernel.guest_network import CLIENT_NAMES, GuestNetwork
from gale_lab import processes
from tests.support.timeouts import WAIT_S

HERE = Path.cwd()
WAIT_FOR_EXIT = f"while kill -0 $(cat {PID_FILE}); do sleep 0.5; done\n"
ROUTES_WITHIN_S = 900.0
NEXT_CHECK_S = 10.0  # A check that was lost has been repeated after this time.
REPLIES_IN_XDP = "replies in XDP"
UPLOAD_BYTES = 200_000
"""Some requests are uploads, which are long enough for the NIC or the kernel to merge their segments."""


def main() -> None:
    parser = argparse.ArgumentParser(description="gale on real network drivers")
    parser.add_argument("--kernel", type=Path)
    parser.add_argument("--debian", type=Path)
    parser.add_argument("--keep", type=Path)
    parser.add_argument("--list", action="store_true", help="only name the cases")
    parser.add_argument("name", nargs="*")
    options, known = parser.parse_args(), {case.name: case for case in cards.cases()}
    if options.list:
        report("\n".join(known))
        return
    if not options.kernel or not options.debian or not known.keys() >= set(options.name):
        parser.error(f"give --kernel, --debian, and any of these cases: {', '.join(known)}")
    wanted = [case for name, case in known.items() if name in (options.name or known)]
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="gale-cards-") as directory:
        for processors in sorted({case.public.processors for case in wanted}):
            work = (options.keep or Path(directory)) / f"guest-{processors}"
            work.mkdir(parents=True, exist_ok=True)
            together = tuple(case for case in wanted if case.public.processors == processors)
            for row in run_cases(options.kernel, options.debian, work, together):
                report(str(row))
                rows.append(row)
    if wrong := [str(row) for row in rows if not row.passed]:
        sys.exit("\n".join([f"On {options.kernel.name}:", *wrong]))


def linux(kernel: Path) -> Version:
    """Return the version of the kernel that is unpacked in a folder."""
    first, second = vm.modules_of(kernel).name.split(".")[:2]
    return int(first), int(second)


def run_cases(kernel: Path, debian: Path, work: Path, wanted: tuple[Case, ...]) -> Iterator[Row]:
    """Boot one guest with the NICs of all cases, and run gale-lb there with each case in turn.

    The clients and the node run in network namespaces on the host.
    """
    needed, version = cards.required_cards(wanted), linux(kernel)
    write_files(work, wanted)
    compile_for(work)
    network = GuestNetwork(f"cards-{os.getpid()}", needed)
    try:
        network.build()
        with guest_in(network, kernel, debian, work / "console.log") as guest:
            guest.run(
                f"mkfifo /run/starts; cd {HERE}; PYTHONPATH={HERE} PYTHONPYCACHEPREFIX={work}/bytecode"
                f" {sys.executable} -m e2e.kernel.fork_server <>/run/starts &"
            )
            for number, case in enumerate(wanted):
                yield from try_case(guest, network, work, number, case, version)
                guest.run(f"sh -x {work}/{number}-end.sh")
    finally:
        network.remove()


def write_files(work: Path, wanted: tuple[Case, ...]) -> None:
    """Write all files that the guest will read. It does not see files that appear after its boot."""
    (work / "upload").write_bytes(bytes(UPLOAD_BYTES))
    (work / "node.toml").write_text(
        f'[load_balancer]\naddresses = [{{ ip = "{PRIVATE}.{GALE}" }}]\n[node]\nname = "node"\ndrain_timeout = "0s"\n'
    )
    for number, case in enumerate(wanted):
        (work / f"{number}.toml").write_text(cards.configuration(case, f"/run/gale-state-{number}"))
        start, detach = (start_gale_lb(f"--config {work}/{number}.toml{more}") for more in ("", " --detach"))
        (work / f"{number}-begin.sh").write_text(cards.setup(case) + start)
        stop = f"kill $(cat {PID_FILE})\n{WAIT_FOR_EXIT}"
        (work / f"{number}-restart.sh").write_text(stop + start)
        (work / f"{number}-end.sh").write_text(f"{stop}{detach}{WAIT_FOR_EXIT}{cards.teardown(case)}")


def start_gale_lb(arguments: str) -> str:
    """Return shell commands that start gale-lb in the guest, and wait until PID_FILE names it."""
    return f"rm -f {PID_FILE}\necho {arguments} >/run/starts\nuntil [ -s {PID_FILE} ]; do sleep 0.5; done\n"


def compile_for(work: Path) -> None:
    """Compile the bytecode and the BPF programs on the host, and put them where the slow guest looks for them."""
    environment = {**os.environ, "PYTHONPYCACHEPREFIX": str(work / "bytecode"), "PYTHONPATH": str(HERE)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, "-m", "e2e.kernel.precompile", *map(str, work.glob("[0-9]*.toml"))]
    subprocess.run(command, check=True, env=environment)


def try_case(guest: Guest, network: GuestNetwork, work: Path, number: int, case: Case, linux: Version) -> Iterator[Row]:
    """Run one case, and yield a row for each service at each of its stages."""
    network.configure(case)
    guest.run(f"sh -x {work}/{number}-begin.sh", ROUTES_WITHIN_S)
    with node(network, work):
        attachment = attached(network) if wait_for_node(network, case) else ""
        for stage, fault in stages(guest, network, f"{work}/{number}", case, linux) if attachment else [("", "")]:
            serves = bool(attachment) and wait_for_node(network, case)
            answered = {
                name: send_requests(network, work, cards.address(case, name)) if serves else 0 for name in case.services
            }
            troubles = reported_troubles(network)
            if case.bonds and troubles == ["local checks"]:  # A bond drops a check that is sent while its port fails.
                time.sleep(NEXT_CHECK_S)
                troubles = reported_troubles(network)
            if case.needs_replies_in_xdp(linux) and REPLIES_IN_XDP not in attachment:
                troubles.append("replies pass through TC")
            fault = ", ".join(filter(None, [fault, *troubles] if serves else ["no node is routed to"]))
            for name, count in answered.items():
                yield Row(case, linux, f"{stage} {name}".strip(), attachment, count, fault)
            if serves and min(answered.values()) < REQUESTS:
                report(ctl(network, "counters") + ctl(network, "events"))


def stages(guest: Guest, network: GuestNetwork, files: str, case: Case, linux: Version) -> Iterator[tuple[str, str]]:
    """Bring a running case into each state in which it is tested. Yield that state's name, and any fault so far."""
    for mode in case.bonds:
        if mode != case.bonds[0]:
            guest.run(cards.bond_setup(case, mode))
            network.connect(case, mode)
        wanted = "Number of ports: 2" if mode == "802.3ad" else "MII Status: up"
        yield mode, "the bond is not up" if guest.run(wait_for_bond(wanted)) else ""
        first, second = (cards.card_name(*port) for port in case.ports)
        network.run("switch", f"ip link set {network.tap_of(case.ports[0])} down")
        failed = guest.run(f"ip link set {first} down; " + wait_for_bond("MII Status: down"))
        yield f"{mode} on {second}", "the port has not failed" if failed else ""
    if case.bonds:
        return
    yield "", ""
    if case.expected(linux) == "native" and case.private and not case.layer:
        changes = "cat " + " ".join(
            f"/sys/class/net/{case.card(side)}/carrier_changes" for side in ("public", "private")
        )
        guest.run(f"before=$({changes}); sh -x {files}-restart.sh", ROUTES_WITHIN_S)
        wait_for_node(network, case)
        yield "restarted", "a link was reset" if guest.run(f'[ "$before" = "$({changes})" ]') else ""


def wait_for_bond(text: str) -> str:
    """Return a shell command that waits for a text in the bond's status, and fails if it does not appear."""
    return f"timeout 30 sh -c 'until grep -q \"{text}\" /proc/net/bonding/{BOND}; do sleep 0.5; done'"


@contextmanager
def node(network: GuestNetwork, work: Path) -> Iterator[None]:
    """Run a web server and gale-node in the node's namespace."""
    server = [sys.executable, "-m", "gale_lab.clients.server", "--name", "node", "--port", str(PORT)]
    agent = [sys.executable, "-m", "gale.cli.node", "--config", str(work / "node.toml")]
    running = [processes.spawn(network.namespace("node"), command, work / "node.log") for command in (server, agent)]
    try:
        yield
    finally:
        for process in reversed(running):
            processes.end([process], WAIT_S)


def wait_for_node(network: GuestNetwork, case: Case) -> bool:
    """Wait until gale-lb is ready, routes to the node and holds any floating address. Return whether it does."""
    deadline = time.monotonic() + ROUTES_WITHIN_S
    while time.monotonic() < deadline:
        metrics = fetch(network, "metrics") if fetch(network, "readyz").startswith("ready") else ""
        holds = "floating" not in case.services or re.search(r"gale_address_held{.*} 1", metrics)
        if holds and 'gale_nodes{phase="routing"} 1' in metrics:
            return True
        time.sleep(1)
    return False


def fetch(network: GuestNetwork, path: str) -> str:
    return network.run("node", f"curl -s -m 10 http://{PRIVATE}.{GALE}:5556/{path} || true")


def reported_troubles(network: GuestNetwork) -> list[str]:
    return re.findall(r'^gale_trouble{part="(.*)"} 1', fetch(network, "metrics"), re.MULTILINE)


def send_requests(network: GuestNetwork, work: Path, served: str) -> int:
    """Send downloads and one upload from every client at the same time, and return how many succeeded."""
    target = f"http://{served}:{PORT}"
    curl = "curl -sZ --no-progress-meter -m 20 -H 'Connection: close' -o /dev/null -w '%{http_code} %{errormsg}\\n'"
    script = f"{curl} '{target}/n[2-{REQUESTS // CLIENTS}]' & {curl} -H Expect: -T {work}/upload {target}/up & wait"
    with ThreadPoolExecutor(CLIENTS) as pool:
        results = "".join(pool.map(lambda client: network.run(client, script), CLIENT_NAMES)).splitlines()
    if errors := {result for result in results if result != "200 "}:
        report(f"{time.strftime('%T')} {target}: {sorted(errors)}")
    return results.count("200 ")


def attached(network: GuestNetwork) -> str:
    """Return each interface and its attachment mode, as gale-ctl reports them, and whether replies use XDP."""
    (balancer,) = json.loads(ctl(network, "cluster status -o json"))["load_balancers"]
    modes = [f"{name} {how}" for name, how in balancer["attachments"].items()]
    return ", ".join([*modes, REPLIES_IN_XDP] if "replies are forwarded in XDP" in balancer["hook_reason"] else modes)


def ctl(network: GuestNetwork, query: str) -> str:
    return network.run("node", f"{sys.executable} -m gale.cli.ctl {query} --timeout 60 --server {PRIVATE}.{GALE}:5555")


if __name__ == "__main__":
    main()
