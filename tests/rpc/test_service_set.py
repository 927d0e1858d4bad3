"""Tests what `service set` accepts as lists, and that it returns when the service works or says why it does not."""

import asyncio
import json

import click
import pytest

from gale.cli.subcommands.config_changes import LIST_KEYS, toml_keys
from gale.cli.subcommands.serving import describe
from gale.core.config.service import Service, read_service
from gale.core.state.cluster_state import NodeInfo
from gale.rpc.v1 import api_pb2 as pb
from tests.rpc.ctl import ctl
from tests.rpc.members import A, C, passes
from tests.rpc.members import two_services as two_services
from tests.support.timeouts import WAIT_S, eventually

SAMPLES = {
    "addresses": ("192.0.2.1", "2001:db8::1"),
    "protocols": ("tcp", "udp"),
    "ports": ("81", "8000-8010"),
    "nodes": ("[2001:db8::5]:80", "123"),
    "more_nodes": ("10.0.0.5:80", "[2001:db8::5]:80"),
    "except_nodes": ("1.5", "web"),
    "drained_nodes": ("true", "10.0.0.5"),
    "allow": ("10.0.0.0/8", "::1"),
    "deny": ("192.0.2.7", "2001:db8::/32"),
    "server_names": ("*.example.com", "shop.example.org"),
    "exempt_clients": ("192.0.2.7", "2001:db8::/48"),
}


@pytest.mark.parametrize("key", sorted(LIST_KEYS))
def test_a_list_can_be_typed_without_quotes_and_brackets(key):
    def read(text: str) -> Service:
        check = {"ping": True}
        return read_service({"name": "web", "port": 80, "check": check, **toml_keys(None, None, (f"{key}={text}",))})

    first, second = SAMPLES[key]
    assert read(first) == read(json.dumps(first)) == read(json.dumps([first]))
    for text in (f"{first},{second}", f"[{first},{second}]", f"[ {first}, {second} ]"):
        assert read(text) == read(json.dumps([first, second])), text
    for text in ("", f'["{first}"'):
        with pytest.raises(click.BadParameter):
            read(text)


async def test_the_command_returns_when_the_members_have_passed_their_checks(box, monkeypatch):
    monkeypatch.setattr("gale.cli.subcommands.serving.FIRST_CHECKS_S", WAIT_S)
    box.operator.awaits_check = lambda member: False  # This load balancer runs no probes.
    setting = asyncio.create_task(
        ctl(box, f"service set shop --port 81 --node {C} --set server_names=shop.test --timeout {WAIT_S}")
    )
    await eventually(lambda: "shop" in box.consensus.state.shared.by_name)
    await asyncio.sleep(0.2)
    assert not setting.done()
    await passes(box)
    assert "service shop is ready, with 1 of 1 members healthy\n" in await setting


async def test_the_command_says_that_nothing_checks_the_port_of_a_node_with_an_agent(box):
    await passes(box, NodeInfo("agent", "10.0.0.8"))
    assert "only gale-node reports on agent" in await ctl(box, "service set shop --port 81 --node agent")


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ("--set nodes=[]", "it has no members"),
        ("--node web-9", "web-9: no gale-node of this name has checked in"),
        (f"--node {A}", f"{A}: its health check has not confirmed it yet"),  # It is healthy only at another port.
        (f"--node {C} --set check.http=/up", f"{C}: its health check has not confirmed it yet"),
    ],
)
async def test_a_service_without_a_healthy_server_is_set_and_explained(box, keys, reason):
    output = await ctl(box, f"service set shop --port 81 {keys}")
    assert f"service shop does not serve clients yet\n  {reason}" in output
    done = json.loads(await ctl(box, f"service set shop --port 81 {keys} -o json"))
    assert not done["serving"]
    assert done["not_serving"][0].startswith(reason)


@pytest.mark.parametrize("lease_ms", [0, 300])
def test_a_service_works_only_if_a_load_balancer_answers_for_its_address(lease_ms):
    service = pb.ServiceStatus(addresses=["192.0.2.50"], routing=1, shares=[pb.Share(node=A, phase="routing")])
    serving = describe(service, [pb.AddressStatus(public=["192.0.2.50"], lease_ms=lease_ms)])
    assert (serving.works, serving.is_settled, not serving.reasons) == (bool(lease_ms),) * 3


async def test_a_script_cannot_drop_an_access_list_without_saying_so(box):
    again = f"service set api --port 8000 --target-port 8080 --node {A}"
    await ctl(box, f"{again} --set allow=10.0.0.0/8")
    for line in (again, f"{again} --output json", "config undo"):
        assert "service api loses its allow" in await ctl(box, line, code=1)
        assert box.consensus.state.shared.by_name["api"].allow == ("10.0.0.0/8",)
    await ctl(box, f"{again} --set allow=all --set deny=192.0.2.7")
    assert "service api loses its deny" in await ctl(box, again, code=1)
    await ctl(box, "service change api --unset deny")
    await ctl(box, "service change api allow=10.0.0.0/8")
    await ctl(box, f"{again} --yes")
    assert not box.consensus.state.shared.by_name["api"].allow
