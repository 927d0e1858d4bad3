"""Test that each gale-lb on a machine has its own routes that keep a tunnel's traffic off the default route."""

from gale.dataplane.host.leak_guard import leak_guard, remove_leak_guard
from tests.packet.network import Network

OLD_GUARD = ("unreachable", "10.9.0.0/24", "metric", str(0x6761_6C65))


def test_one_load_balancer_leaves_the_routes_of_another(net: Network) -> None:
    def guards() -> list[str]:
        return [line.split()[1] for line in net.ip(net.balancer, "route", "show", "type", "unreachable").splitlines()]

    for tunnel, address in (("tun0", "10.9.0.1/24"), ("tun1", "10.9.1.1/24")):
        net.ip(net.balancer, "tuntap", "add", tunnel, "mode", "tun")
        net.ip(net.balancer, "address", "add", address, "dev", tunnel)
        net.ip(net.balancer, "link", "set", tunnel, "up")
    net.ip(net.balancer, "route", "add", *OLD_GUARD)  # Version 0.4.0 leaves this behind when it is killed.
    with leak_guard("eth0", "tun0"):
        for tunnel in ("tun0", "tun1"):
            with leak_guard("eth1", tunnel):
                assert len(guards()) == 2
            remove_leak_guard("eth1", tunnel)
            assert guards() == ["10.9.0.0/24"]
    assert guards() == []
