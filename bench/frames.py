"""Sends 64-byte frames through veths on one core, comparing gale with a bare redirect, routing and nftables."""

import ctypes
import json
import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import click

from bench.about import UNSUPPORTED_EXIT_CODE
from bench.forwarder_lab import FORWARDER_CORE
from bench.packet_rig import (
    FAMILIES,
    MACS,
    NODES,
    PORT,
    SERVICES,
    SYN,
    TO_NODE,
    Rig,
    client,
    fast_frames,
    frame,
    node_addresses,
    run_repeatedly,
)
from gale.errors import HostError
from gale.linux.bpf.syscall import load_program
from gale.linux.netlink.attach import attach_xdp, detach_xdp

UDP = FAMILIES[1]
HOST, _ = client(4, 0)
FLOWS = 1024
CLIENTS = [(HOST, 1024 + number) for number in range(FLOWS)]
PACKETS, QUICK_PACKETS = 1_000_000, 200_000
ROUNDS, WITHIN_S = 5, 300
MODES = ("l2", "l3", "l4")
FORWARDER_MAC, NODE_MAC = MACS[6:], MACS[:6]
"""Both addresses have the same first two bytes, because the frame generator does not rewrite those."""
HOP, NODES_NET = "10.9.2.2", "10.0.0.0/16"
TABLE = "gale_bench"
WARM_UP_FRAMES = 20_000
RETURN_DROP = bytes.fromhex("b7000000010000009500000000000000")  # r0 = XDP_DROP; exit
_CLONE_NEWNET = 0x40000000
_VETH_PAIRS = {"sender": "clients", "nodes": "sink"}


def live_frames_refused() -> str:
    """Return why the kernel refuses to send live frames in a test run, or an empty string if it sends them.

    Some kernels refuse with EPERM whatever the caller's privileges are.
    """
    program = load_program("live", "xdp", RETURN_DROP)
    try:
        run_repeatedly(program, bytes(64), 1, live=True)
    except OSError as error:
        return error.strerror or str(error)
    finally:
        os.close(program)
    return ""


def frames(rounds: int, quick: bool) -> Iterator[tuple[str, float]]:
    """Yield each contestant with its millions of packets per second, round by round. Raises HostError.

      sender ── veth ──> gale_public, or bench_redirect, or the kernel's own path ── veth ──> sink, which counts

    The kernel generates the frames (BPF_F_TEST_XDP_LIVE_FRAMES), so the figures include the drivers and NAPI.
    """
    packets = QUICK_PACKETS if quick else PACKETS
    command = [sys.executable, "-m", "bench.frames", "--child", str(rounds), str(packets)]
    root = Path(__file__).parent.parent
    pinned = ["taskset", "-c", str(FORWARDER_CORE), *command]
    done = subprocess.run(pinned, stdout=subprocess.PIPE, timeout=WITHIN_S, cwd=root, check=False)
    if done.returncode:
        raise HostError(f"{' '.join(command)} exited with code {done.returncode}; see its output above")
    yield from json.loads(done.stdout)


def measure(rounds: int, packets: int) -> Iterator[tuple[str, float]]:
    """Do the work of `frames`. This runs in a child process, because it moves to a new network namespace."""
    _enter_namespace()
    rigs = {f"gale {mode}": _linked_rig(mode) for mode in MODES}
    _prepare_kernel()
    bare = rigs["gale l4"]
    for _ in range(rounds):
        for contestant, rig in rigs.items():
            yield contestant, _through_program(rig, "gale_public", packets)
        yield "bare redirect", _through_program(bare, "bench_redirect", packets)
        with _nftables():
            yield "nftables", _through_kernel(bare, packets)
        yield "none", _through_kernel(bare, packets)


def _enter_namespace() -> None:
    """Move this process to a new network namespace with two veth pairs. The namespace ends with the process."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "unshare")
    Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
    for name, peer in _VETH_PAIRS.items():
        _ip("link", "add", name, "type", "veth", "peer", "name", peer)
    for name in [*_VETH_PAIRS, *_VETH_PAIRS.values(), "lo"]:
        _ip("link", "set", name, "up")


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True)


def _linked_rig(mode: str) -> Rig:
    """Return a rig whose clients' flows are open and ready to send, and whose output goes to the sink."""
    rig = Rig(mode, links=(socket.if_nametoindex("clients"), socket.if_nametoindex("nodes")))
    service = SERVICES[4], PORT
    rig.store_flows(TO_NODE, fast_frames(UDP, CLIENTS, service))
    if mode == "l4":
        rig.run(
            "bench_public4", "gale_public", frame(UDP, CLIENTS[0], service, SYN), TO_NODE, len(CLIENTS), len(CLIENTS)
        )
    rig.map["bench_links"].update(0, socket.if_nametoindex("sender").to_bytes(4, sys.byteorder))
    rig.map["bench_links"].update(1, socket.if_nametoindex("nodes").to_bytes(4, sys.byteorder))
    _attach_sink(rig)
    return rig


def _attach_sink(rig: Rig) -> None:
    """Attach this rig's sink program, replacing that of any other rig."""
    detach_xdp("sink", "bench_sink")
    attach_xdp("sink", rig.program.fds["bench_sink"], "bench_sink")


def _through_program(rig: Rig, name: str, packets: int) -> float:
    attach_xdp("clients", rig.program.fds[name], name)
    try:
        return _through_kernel(rig, packets)
    finally:
        detach_xdp("clients", name)


def _through_kernel(rig: Rig, packets: int) -> float:
    """Send frames through whatever is set up on the links, and return millions of packets per second."""
    _attach_sink(rig)
    sent = bytearray(frame(UDP, CLIENTS[0], (SERVICES[4], PORT)))
    sent[:12] = FORWARDER_MAC + NODE_MAC
    sent[24:26] = checksum(bytes(sent[14:34])).to_bytes(2, "big")
    _send(rig, bytes(sent), WARM_UP_FRAMES)
    return 1000 / _send(rig, bytes(sent), packets)


def _send(rig: Rig, sent: bytes, packets: int) -> float:
    """Send frames, and return the nanoseconds per frame that arrived.

    Nearly all must arrive: both links run on one core, so no queue can build up.
    """
    rig.prepare(sent, 4, TO_NODE, FLOWS)
    start = time.perf_counter_ns()
    run_repeatedly(rig.program.fds["bench_send"], sent, packets, live=True)
    took = time.perf_counter_ns() - start
    arrived = rig.frames_arrived()
    if arrived < 0.99 * packets:
        raise SystemExit(f"{rig.mode}: {arrived} of {packets} frames arrived: {rig.counters()}")
    return took / arrived


def checksum(header: bytes) -> int:
    """Return the checksum of an IPv4 header whose checksum field is zero."""
    total = sum(int.from_bytes(header[at : at + 2], "big") for at in range(0, len(header), 2))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total ^ 0xFFFF


def _prepare_kernel() -> None:
    """Make the kernel route from `clients` to `nodes`, with the sink as its next hop. GRO turns NAPI on."""
    for command_line in (
        f"ip link set clients address {FORWARDER_MAC.hex(':')}",
        "ip address add 10.9.1.1/24 dev clients",
        "ip address add 10.9.2.1/24 dev nodes",
        f"ip neighbour add {HOP} lladdr {NODE_MAC.hex(':')} dev nodes nud permanent",
        f"ip route add {SERVICES[4]}/32 via {HOP}",
        f"ip route add {NODES_NET} via {HOP}",
        "sysctl -qw net.ipv4.ip_forward=1",
        "ethtool -K clients gro on",
    ):
        _run(command_line)


@contextmanager
def _nftables() -> Iterator[None]:
    """Set up destination NAT to as many nodes as gale has."""
    nodes = ", ".join(f"{number} : {node_addresses(number + 1)[0]}" for number in range(NODES))
    rule = f"ip daddr {SERVICES[4]} udp dport {PORT} dnat to numgen inc mod {NODES} map {{ {nodes} }}"
    hook = "type nat hook prerouting priority dstnat;"
    with ExitStack() as stack:
        _run("nft -f -", f"table ip {TABLE} {{ chain there {{ {hook} {rule}\n}}\n}}")
        stack.callback(_run, f"nft delete table ip {TABLE}")
        _run("sysctl -qw net.netfilter.nf_conntrack_checksum=0")
        yield


def _run(command_line: str, stdin: str = "") -> None:
    subprocess.run(command_line.split(), input=stdin.encode(), check=True)


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Run one short round.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
@click.option("--child", type=(int, int), hidden=True)
def main(quick: bool, file: Path | None, child: tuple[int, int] | None) -> None:
    if child:
        print(json.dumps(list(measure(*child))))
        return
    if reason := live_frames_refused():
        print(f"not measured: this kernel does not send live frames in a test run: {reason}")
        sys.exit(UNSUPPORTED_EXIT_CODE)
    rounds = 1 if quick else ROUNDS
    runs = list(frames(rounds, quick))
    medians = {name: statistics.median(mpps for other, mpps in runs if other == name) for name, _ in runs}
    print(medians)
    if file:
        file.write_text(json.dumps({"results": {"64-byte frames on one core, Mpps": medians}, "rounds": rounds}))


if __name__ == "__main__":
    main()
