"""Test the problems of the machine that gale-lb reports for --check and when it starts."""

import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from gale.cli.lb import main as gale_lb
from gale.codec.changes import encode_loaded
from gale.config import load_lb
from gale.core.config.service import Service
from gale.core.health.checks.heartbeat_refusals import HeartbeatRefusals
from gale.core.machine.firewall import UNREADABLE
from gale.core.machine.interface_checks import LayeredInterface
from gale.core.state.cluster_state import ClusterState, NodeInfo, Reference
from gale.dataplane.host.interface_lock import lock_interfaces
from gale.errors import HostError
from gale.lb.machine.findings import await_interfaces, opening_cautions
from gale.linux.netlink.firewall import read_firewall
from gale.runtime.systemd import ServiceManager
from tests.packet.network import CLIENT, NODE, PRIVATE, PUBLIC, Network, run
from tests.packet.two_balancers import FLOATING, SOURCE

pytestmark = [pytest.mark.thorough("it loads programs of its own"), pytest.mark.usefixtures("net")]
TWO_INTERFACES = '[private_interface]\nnet_interface_private = "private"\n'
FAILS = "warning: on this machine it will not work: "


def written(folder: Path, more: str = TWO_INTERFACES, node: str = NODE) -> Path:
    file = folder / "lb.toml"
    public = '[public_interface]\nnet_interface_public = "public"\nclients_port = 22\n'
    file.write_text(f'{public}[[node]]\naddress = "{node}"\n{more}')
    return file


def check(folder: Path, more: str = TWO_INTERFACES, node: str = NODE, code: int = 0) -> str:
    """Return the warnings or the error of --check. test_kernel_check.py tests its line about the kernel."""
    result = CliRunner().invoke(gale_lb, ["--config", str(written(folder, more, node)), "--check"])
    assert result.exit_code == code, result.output
    lines = result.stderr.splitlines(keepends=True)
    return "".join(line for line in lines if not line.startswith(("kernel: ", "card ")))


@pytest.mark.parametrize("mode", ["balance-alb", "balance-tlb", "802.3ad"])
def test_floating_addresses_on_a_bond(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    """The veth stands in for the bond."""
    bond = LayeredInterface("public", kind="bond", bond_mode=mode)
    monkeypatch.setattr("gale.lb.machine.findings.read_interface_stack", lambda _: {"public": bond})
    assert not check(tmp_path)
    floating = f'{TWO_INTERFACES}[[floating_address]]\npublic = ["{FLOATING}"]\nsource = ["{SOURCE}"]\n'
    assert (f"{FAILS}public is a bond in mode {mode}" in check(tmp_path, floating)) == (mode != "802.3ad")


def test_each_card_gets_a_line(net: Network, tmp_path: Path) -> None:
    net.offload(net.node, "gro", "off")
    result = CliRunner().invoke(gale_lb, ["--config", str(written(tmp_path)), "--check"])
    assert "card public: driver veth; clients' packets arrive in TC, because public is a veth" in result.stderr
    file = written(tmp_path)
    file.write_text(file.read_text().replace("clients_port", 'hook = "xdp"\nclients_port'))
    public, private, _ = CliRunner().invoke(gale_lb, ["--config", str(file), "--check"]).stderr.splitlines()
    assert "arrive in native XDP, because public_interface.hook is xdp; frames leave by XDP_TX" in public
    assert private.startswith("card private: driver veth; nodes' replies arrive in TC, because private is a veth")
    assert "; frames leave through TC, because" in private


def test_ports_of_the_machine(tmp_path: Path) -> None:
    with socket.create_server((PRIVATE, 22)):
        assert not check(tmp_path)
    for address, family in ((PUBLIC, socket.AF_INET), ("", socket.AF_INET), ("", socket.AF_INET6)):
        with socket.create_server((address, 22), family=family, dualstack_ipv6=family == socket.AF_INET6):
            assert "service default takes port 22/tcp from a program" in check(tmp_path)
    result = check(tmp_path, f'{TWO_INTERFACES}[forwarding]\nports = ["32700-32800"]')
    assert "port 32768-32800 of net.ipv4.ip_local_port_range" in result


def test_routes_to_nodes(net: Network, tmp_path: Path) -> None:
    assert check(tmp_path, node="192.0.2.9") == f"{FAILS}node 192.0.2.9: there is no route\n"
    assert check(tmp_path, "").startswith(
        f"warning: node {NODE}: behind private, where replies need a route to {PUBLIC}"
    )
    assert check(tmp_path, node=CLIENT).startswith(f"{FAILS}node {CLIENT}: behind public")
    net.ip(net.balancer, "route", "add", "default", "via", NODE)
    assert "which mode l2 cannot pass" in check(tmp_path, f'{TWO_INTERFACES}[forwarding]\nmode = "l2"', "192.0.2.9")
    net.ip(net.client, "link", "set", "eth0", "down")
    assert f"{FAILS}public is down, or has no carrier" in check(tmp_path)


def test_a_node_on_a_load_balancer(tmp_path: Path) -> None:
    assert not check(tmp_path, node=PUBLIC)
    direct = f'{TWO_INTERFACES}[forwarding]\nmode = "l3"\n'
    refusal = "is an address of a load balancer, and service default has mode l3: use l4"
    assert f"{FAILS}node {PUBLIC}: {PUBLIC} {refusal}" in check(tmp_path, direct, node=PUBLIC)
    quorum = f'[load_balancer_quorum]\naddresses = [{{ ip = "{PRIVATE}" }}, {{ ip = "{NODE}" }}]'
    assert f"{NODE} {refusal}" in check(tmp_path, direct + quorum, code=2)


def test_a_server_on_loopback_only(tmp_path: Path) -> None:
    for address, hidden in (("127.0.0.1", True), (PRIVATE, False), ("0.0.0.0", False)):
        with socket.create_server((address, 8081)):
            output = check(tmp_path, f"{TWO_INTERFACES}[forwarding]\ntarget_port = 8081", node=PRIVATE)
        assert output.startswith(f"{FAILS}node {PRIVATE}: its server listens on 127.0.0.1 port 8081/tcp only") == hidden


@pytest.mark.parametrize("mode", ["l2", "l4"])
def test_a_gale_node_on_a_load_balancer(mode: str) -> None:
    shared = replace(ClusterState().shared, services=(Service(name="web", port=80, mode=mode),))
    state = ClusterState(members=(f"{NODE}:9090",), reference=Reference(shared, False))
    refused = HeartbeatRefusals()
    assert bool(refused.reason_for(state, NodeInfo("web", NODE))) == (mode == "l2")
    assert refused.reason_for(state, NodeInfo("web", PRIVATE)) is None


def test_a_firewall(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each case has the rules of a chain, and which of the TCP ports 22, 80 and 443 they do not plainly leave open."""
    ports = "set web { type inet_service; flags interval; elements = { 80, 440-450 }; }"
    helpers = f"{ports}; chain out {{ return; drop; }}; chain some {{ tcp dport 80 accept; }}"
    closed, every = "input priority 0; policy drop;", {22, 80, 443}
    for rules, filtered in (
        ("input priority 0; ct state invalid drop; icmp type echo-request drop; udp dport 80 drop;", set()),
        ("output priority 0; policy drop;", set()),
        ("forward priority 0; policy drop;", set()),
        ("prerouting priority 0; ip saddr 192.0.2.9 drop;", every),
        ("input priority 0; tcp dport 22 ip saddr 192.0.2.9 reject;", {22}),
        ("input priority 0; tcp dport != 80 drop;", {22, 443}),
        ("input priority 0; ip6 saddr 2001:db8::/32 drop; jump out;", set()),
        ("input priority 0; ip saddr . tcp dport { 192.0.2.9 . 80 } drop;", every),
        ("input priority 0; tcp dport 22 jump { ip saddr 10.0.0.1 drop; accept; }; tcp dport 80 drop;", {22, 80}),
        (f"{closed} ct state established accept; iif lo accept;", every),
        (f'{closed} tcp dport 80 counter log prefix "drop it" accept comment "not drop";', {22, 443}),
        (f"{closed} ct state vmap {{ established : accept, invalid : drop }}; tcp dport @web accept;", {22}),
        (f"{closed} tcp dport vmap {{ 22 : drop, 443 : accept }}; jump some;", {22}),
        (f"{closed} goto some; accept;", {22, 443}),
        (f"{closed} ip saddr 10.0.0.0/8 accept; iifname public accept; limit rate 5/second accept;", every),
        (f"{closed} tcp dport 80 ip saddr 192.0.2.9 drop; meta l4proto tcp ct state new accept;", {80}),
        (f"{closed} udp dport 80 accept; meta nfproto ipv6 accept; tcp sport 443 accept;", every),
    ):
        run("nft", f"table inet t {{ {helpers}; chain c {{ type filter hook {rules} }}; }}")
        assert {port for port in every if read_firewall().get("tcp4", 0) >> port & 1} == filtered, rules
        if filtered == every:
            assert "this machine's firewall may keep clients from port" in check(tmp_path), rules
        run("nft", "delete table inet t")
    run("nft", "table inet t { chain c { type filter hook input priority 0; counter; }; }")
    assert "firewall" not in check(tmp_path)
    (tmp_path / "nft").symlink_to("/bin/false")
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        assert read_firewall() == UNREADABLE
    run("nft", "delete table inet t")


def test_the_end_of_an_implicit_service_is_named_only_where_it_is_served(tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    head = f'[state]\ndirectory = "{tmp_path}"\n[public_interface]\nnet_interface_public = "public"\n'

    def cautions(keys: str) -> str:
        file.write_text(f'{head}{keys}\n[private_interface]\n[[service]]\nname = "web"\nport = 80\n')
        return "".join(opening_cautions(load_lb(file)))

    assert not cautions("")
    assert not cautions("clients_port = 8080")
    (tmp_path / "loaded").write_bytes(encode_loaded([load_lb(file).version]))
    assert "write clients_port = 8080" in cautions("")
    assert not cautions("clients_port = 8080") + cautions("clients_port = false")


def test_a_second_public_interface(tmp_path: Path) -> None:
    with lock_interfaces("another", "private"):
        assert "two cannot share a private interface" in check(tmp_path)
        with pytest.raises(HostError, match="list all public interfaces"), lock_interfaces("public", "private"):
            pass


def test_an_unprivileged_container(tmp_path: Path) -> None:
    command = ["unshare", "--map-root-user", "--net", sys.executable, "-m", "gale.cli.lb"]
    for option, code in ((["--check"], 0), ([], 1)):
        asked = [*command, "--config", str(written(tmp_path)), *option]
        done = subprocess.run(asked, check=False, capture_output=True, text=True, timeout=60)
        assert "unprivileged container (a user namespace)" in done.stderr
        assert done.returncode == code


@pytest.mark.parametrize("user", ["--map-root-user", "--map-user=1000"])
@pytest.mark.parametrize(
    "program", [["-m", "gale.cli.lab", "demo"], ["-c", "from gale.linux.bpf import syscall; syscall.require_bpf()"]]
)
def test_nobody_in_a_user_namespace_is_advised_to_become_root(user: str, program: list[str]) -> None:
    done = subprocess.run(["unshare", user, sys.executable, *program], check=False, capture_output=True, text=True)
    assert "unprivileged container (a user namespace)" in done.stderr.splitlines()[-1]


def test_a_boot_waits_for_the_own_address(net: Network, tmp_path: Path) -> None:
    output = []

    class Booting(ServiceManager):
        def notify(self, *lines: str) -> None:
            output.append(lines[0])
            net.address(net.balancer, "private", [PRIVATE])

    config = load_lb(written(tmp_path))
    net.ip(net.balancer, "address", "flush", "dev", "private")
    await_interfaces(config, Booting(), until_s=0)
    assert not output
    await_interfaces(config, Booting(), until_s=float("inf"))
    assert output == ["STATUS=starting: waiting for its interfaces: private has no IPv4 address: give it one"]


def test_guests_that_allow_leaves_out(net: Network, tmp_path: Path) -> None:
    def warnings(*allowed: str) -> str:
        floating = f'[[floating_address]]\npublic = ["{FLOATING}"]\nsource = ["{SOURCE}"]\n'
        service = f'[[service]]\nname = "web"\nport = 80\naddresses = ["{FLOATING}"]\nallow = {list(allowed)}\n'
        return check(tmp_path, TWO_INTERFACES + floating + service)

    assert "guests" not in warnings(PRIVATE)
    run("ip", "-n", net.balancer, "link", "add", "inner", "up", "type", "bridge")
    run("ip", "-n", net.balancer, "address", "add", "172.30.1.1/24", "dev", "inner")
    assert "service web may refuse the guests on 172.30.1.0/24" in warnings(PRIVATE)
    for allowed in ([PRIVATE, "172.30.0.0/16"], [CLIENT], ["0.0.0.0/0"]):
        assert "guests" not in warnings(*allowed)
