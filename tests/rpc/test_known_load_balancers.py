"""Tests that an agent without a certificate obeys only the load balancers that it knows."""

from pathlib import Path

import pytest

from gale.net.known_peers import KnownPeers
from gale.node.known_load_balancers import proved_certificate
from gale.rpc.client import Server, node_link
from gale.rpc.v1.node_pb2 import GetConfigResponse
from tests.rpc.box import ADDRESS, load_balancer, node
from tests.support.timeouts import WAIT_S, eventually


def keys(file: Path) -> KnownPeers:
    return KnownPeers(ADDRESS, (), file, {}, print)


async def test_a_signature_counts_only_for_its_nonce_and_address(tmp_path: Path) -> None:
    async with load_balancer() as box, node_link(Server(box.nodes)) as link:
        box.node_api._known = keys(tmp_path / "own")
        config = await link.get_config("", WAIT_S, b"nonce")
    challenges = (b"nonce", "127.0.0.1"), (b"other", "127.0.0.1"), (b"nonce", "127.0.0.2")
    assert [bool(proved_certificate(config, *challenge)) for challenge in challenges] == [True, False, False]


@pytest.mark.parametrize("has_key", [True, False])
async def test_another_program_at_the_port_cannot_configure_the_node(tmp_path: Path, has_key: bool) -> None:
    async with load_balancer() as box:
        box.node_api._known = keys(tmp_path / "own")
        async with node(box.nodes) as session:

            def trusted_sources() -> list[str]:
                return [source for config in session._preparation._configs.values() for source in config.addresses]

            await eventually(trusted_sources)
            before = trusted_sources()
            box.node_api._known = keys(tmp_path / "other") if has_key else None
            box.node_api.renew((), ["10.9.9.9"])
            await eventually(lambda: session._stranger is not None)
            answers = session.counted.answers
            await eventually(lambda: session.counted.answers > answers)
            assert trusted_sources() == before

            if has_key:  # Another load balancer vouches for it, as after gale-ctl cluster admit.
                session._known.remember("peer:7070", "known", GetConfigResponse(peer_certificates=[session._stranger]))
            else:
                session._known.forget()
            await eventually(lambda: trusted_sources() == ["10.9.9.9"])
