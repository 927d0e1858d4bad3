"""Plants clients' addresses and a password, and searches all that nodes, readers and visitors can get for their traces.

The methods come from the protobuf descriptors and the routes from the site's own list, so new ones are included.
"""

import asyncio
import re
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from gale.config import EffectiveConfig
from gale.config.lb import shared_keys
from gale.core.config.config_change import change_of
from gale.core.config.service import check_text
from gale.core.config.shared_config import SharedConfig, differences
from gale.core.text.redaction import conceal
from gale.net.identities import Identity, Role
from gale.net.rate_limit import API_LIMITS
from gale.rpc.auth import ALLOWED
from gale.rpc.client import Server, ask, open_channel
from gale.rpc.management.service import ManagementApi
from gale.rpc.server import listen
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1 import node_pb2
from gale.rpc.v1.api_pb2_grpc import add_ManagementServiceServicer_to_server
from gale.rpc.v1.node_pb2_grpc import add_NodeServiceServicer_to_server
from gale.web.http import Request
from gale.web.site import Site
from tests.rpc.box import ADDRESS, GONE, SHARED, Box, configured, load_balancer
from tests.rpc.certificates import Folder, started
from tests.rpc.ctl import ctl
from tests.support.every_output import requests
from tests.support.ports import free_port
from tests.support.timeouts import WAIT_S

CLIENT = re.compile(r"198\.18\.7\d|2001:db8:7")


def shared(version: int) -> SharedConfig:
    """Return a configuration in which the password and all lists of clients depend on `version`."""
    service = {
        "name": "cache",
        "port": 6379,
        "check": {"protocol": "redis", "password": f"guess{version}"},
        "allow": [f"198.18.70.{version}", f"2001:db8:7::{version}"],
        "deny": [f"198.18.71.{version}"],
        "client_max_connections": 5,
        "exempt_clients": [f"198.18.72.{version}"],
    }
    return replace(SHARED, services=change_of({"service": [service]}, "operator", False).shared.services)


def digest_of(config: SharedConfig) -> str:
    assert config.services[0].check
    return check_text(config.services[0].check).rpartition("#")[2]


def in_force(config: SharedConfig) -> EffectiveConfig:
    return EffectiveConfig(shared_keys(config), config.hash)


async def answers(server: Server, role: Role) -> dict[str, str]:
    """Call each method that a role may call, except for those that only stream, and return what it sends."""
    services = (service for module in (pb, node_pb2) for service in module.DESCRIPTOR.services_by_name.values())
    found: dict[str, str] = {}
    async with open_channel(server) as channel:
        for method in (method for service in services for method in service.methods if not method.server_streaming):
            path = f"/{method.containing_service.full_name}/{method.name}"
            for request in requests(method.input_type, ["cache"]) if role in ALLOWED.get(path, ()) else ():
                try:
                    text = (await channel.unary_unary(path)(request, timeout=WAIT_S)).decode("latin-1")
                except grpc.aio.AioRpcError as error:
                    text = error.details()
                found[method.name] = found.get(method.name, "") + text
    return found


async def pages(box: Box, who: Identity | None) -> dict[str, str]:
    site = Site(box.operator, {})

    async def get(path: str) -> str:
        request = Request("GET", path, {"service": "cache"}, {"x-gale-order": "1"}, source="127.0.0.1", who=who)
        return b"".join((await site.answer(request)).pieces).decode()

    return {path: await get(path) for path in re.findall(r"(?<= )/[\w.-]*", await get("/no-such-path"))}


async def test_only_operators_see_digests_and_only_readers_too_see_clients(tmp_path: Path) -> None:
    folder, address, both = Folder(tmp_path), f"127.0.0.1:{free_port()}", (ADDRESS, GONE)
    first, second, theirs = map(shared, (1, 2, 3))
    async with (
        configured(shared=first) as box,
        load_balancer(both, GONE, theirs, in_force=in_force(theirs)) as other,
    ):
        box.operator.sample_packets = lambda *_: asyncio.sleep(0, [])  # type: ignore[method-assign]
        keys = "check.password=guess2 allow=198.18.70.2 deny=198.18.71.2 exempt_clients=198.18.72.2"
        await ctl(box, f"service change cache {keys} --yes --why", "198.18.73.1 misbehaves")
        await ctl(box, "client ban 198.18.74.1")
        await box.add_peer("0.4.0", api=other.api.address, shared=theirs)  # The status says how its file differs.
        changed = box.consensus.state.file
        server = await listen([address], API_LIMITS, folder.load_balancer())
        api = ManagementApi(
            box.operator, both, 1, None, lambda: in_force(changed), changes=box.controller.configurator()
        )
        add_ManagementServiceServicer_to_server(api, server)
        add_NodeServiceServicer_to_server(box.node_api, server)
        async with started(server):
            callers = {role: Server(address, folder.issue(role, role.value)) for role in Role if role.value != "lb"}
            seen = {role.value: await answers(caller, role) for role, caller in callers.items()}
            status = await ask(callers[Role.READER], "GetClusterStatus", pb.GetClusterStatusRequest(), WAIT_S)
            shown = await ask(callers[Role.READER], "GetConfiguration", pb.GetConfigurationRequest(), WAIT_S)
        seen["reader"] |= await pages(box, Identity(Role.READER, "anna"))
        seen["visitor"] = await pages(box, None)

    def having(pattern: re.Pattern[str], *roles: str) -> set[str]:
        return {name for role in roles for name, text in seen[role].items() if pattern.search(text)}

    configs = (first, second, theirs, changed)
    derived = re.compile("|".join(f"{digest_of(config)}|{config.hash}|{config.digest}" for config in configs))
    assert having(derived, "operator") >= {"GetClusterStatus", "GetConfiguration", "GetConfigHistory", "GetEvents"}
    assert having(derived, "reader", "node", "visitor") == set()
    assert having(CLIENT, "reader") >= {
        "GetServices",
        "GetConfiguration",
        "GetConfigHistory",
        "GetEvents",
        "/page.json",
    }
    assert having(CLIENT, "node", "visitor") == set()

    # What remains is still of use.
    assert status.load_balancers[1].config_hash == shown.load_balancers[1].hash != shown.load_balancers[0].hash
    before, after = re.findall(r"password \*\*\* #(\w{12})", seen["node"]["GetEvents"])[:2]
    assert before != after
    assert "deny *** -> ***" in seen["visitor"]["/page.json"]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("10.0.0.2:9090: allow is 198.18.7.0/24,2001:db8::/32,198.18.7 in", "10.0.0.2:9090: allow is ***,***,*** in"),
        ('service[0].deny[1] = "FE80::1/8": write "fe00::/8"', 'service[0].deny[1] = "***": write "***"'),
        ("revision 3, of operator; nodes +10.0.0.5:80", None),
        ("an operator drains it: ticket #4711", None),
        ("node 0123456789abcdef", None),
    ],
)
def test_a_text_loses_only_the_addresses_of_clients(text: str, shown: str | None) -> None:
    assert conceal("cause", text, b"key", with_clients=False) == (shown or text)


def test_a_digest_that_was_cut_off_and_the_hash_of_an_abridged_file_are_keyed_too() -> None:
    mine, theirs = (SharedConfig(abridged=shared(version).hash) for version in (1, 2))
    text = f"check is password *** #5f3a9c01 here; {differences(mine, theirs, ('here', 'there'))}"
    concealed = conceal("reason", text, b"key", with_clients=True)
    assert [part in text and part not in concealed for part in ("5f3a9c01", mine.hash, theirs.hash)] == [True] * 3
