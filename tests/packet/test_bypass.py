"""Test that a bypassed service leaves new connections to the machine, and keeps forwarding its open ones."""

from dataclasses import replace

import pytest

from gale.dataplane.replacing.state import Need
from tests.packet import spliced
from tests.packet.balancer import with_listeners
from tests.packet.cases import every_builder
from tests.packet.packets import SPORT
from tests.packet.two_balancers import assert_alive
from tests.support.timeouts import WAIT_S


def must_pass(balancer, packet):
    balancer.public(packet).must_be("no_flow", packet)


@every_builder
def test_only_open_flows_are_forwarded(balancer, builder):
    balancer.shake_hands(builder)
    balancer.change_listeners(bypass=True)
    for flags in ("S", "A"):
        must_pass(balancer, builder.from_client(flags, sport=SPORT + 1))
        balancer.public(builder.from_client(flags)).must_be("forwarded", builder.to_node(flags))

    if builder.tcp:
        balancer.private(builder.from_node("RA"))
    else:
        balancer.idle(200)
    for flags in ("S", "A"):  # The client uses its port again.
        must_pass(balancer, builder.from_client(flags))


@pytest.mark.release
@pytest.mark.parametrize("service", ["named", "cookies"])
@pytest.mark.parametrize("address", spliced.ADDRESSES)
def test_ports_whose_handshakes_gale_answers(net, service, address):
    port, bypassed = spliced.SERVICES[service].port, with_listeners(spliced.SETTINGS, bypass=True)
    proxy = replace(net, node=net.balancer).listen_anywhere(port)
    with proxy, spliced.spliced_site(net) as site, site.connection(service, address) as through_gale:
        assert site.dataplane.update_services(bypassed) is Need.NOTHING
        with net.connect(port, address=address) as client, proxy.accept()[0] as accepted:
            for settings in (bypassed, spliced.SETTINGS):
                assert site.dataplane.update_services(settings) is Need.NOTHING
                for near, far in (through_gale, (client, accepted)):
                    far.settimeout(WAIT_S)
                    assert_alive(near, far)
        with site.connection(service, address):
            pass
