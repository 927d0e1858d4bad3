"""Tests that the keys of connection limits survive every way in which a configuration is stored and edited."""

import json
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from gale.codec.changes import decode_loaded, encode_loaded, parts
from gale.codec.commands import decode, encode
from gale.core.changes.file_edits import FileVersion
from gale.core.changes.validation import Reserved, validate_config
from gale.core.config.config_change import Change, joined
from gale.core.config.keys import InvalidKeyError
from gale.core.config.service import Service, read_service
from gale.core.config.shared_config import SharedConfig, label
from gale.core.dns.expansion import expanded
from gale.core.replication.log_limits import check_entry
from gale.core.state.cluster_state import Answer
from gale.core.state.commands import Configure, Proposal, ProposalId
from gale.core.steps import at_once
from tests.rpc.box import ADDRESS, Box
from tests.rpc.box import configured_box as configured_box
from tests.rpc.ctl import ctl

A, B = "10.0.0.5", "10.0.0.6"
OFFICES = [f"2001:db80:1234:{0x1000 + number:x}:9abc:def0:1234:5678" for number in range(1_000)]
PLAIN = {"name": "db", "port": 5432, "nodes": [A, B]}
LIMITED = PLAIN | {
    "nodes": [A, {"node": B, "max_connections": 7}],
    "max_connections": 100,
    "client_max_connections": 20,
    "client_max_rate": "30/3s",
    "exempt_clients": OFFICES,
    "on_limit": "report",
}


def written(folder: Path) -> Path:
    keys = "".join(f"{key} = {json.dumps(value)}\n" for key, value in LIMITED.items() if key != "nodes")
    file = folder / "db.toml"
    file.write_text(f'[[service]]\n{keys}nodes = ["{A}", {{ node = "{B}", max_connections = 7 }}]\n')
    return file


def maxima(box: Box) -> dict[str, int]:
    state = box.consensus.state
    return {member.name: member.max_connections for member in state.members_of(state.shared.by_name["db"])}


def test_the_longest_list_of_exempt_clients_fits_into_log_entries_and_the_loaded_file() -> None:
    change, received = Change("team", (read_service(LIMITED), read_service(PLAIN | {"name": "plain"}))), []
    for number, part in enumerate(parts(change)):
        entry = check_entry(b"\0" + encode(Proposal(ProposalId(ADDRESS, 1, 1), Configure(0, part, number))))
        received.append(decode(entry[1:]).command.change)
    assert len(received) > 1
    assert joined(received) == change
    assert decode_loaded(encode_loaded([FileVersion(change.shared)]))[0].shared == change.shared


async def test_the_keys_survive_an_export_and_a_backup(box: Box, tmp_path: Path) -> None:
    await ctl(box, f"apply {written(tmp_path)} --owner team")
    assert box.consensus.state.shared.by_name["db"] == read_service(LIMITED)
    exported = tomllib.loads(await ctl(box, "config export"))["service"]
    assert read_service(next(table for table in exported if table["name"] == "db")) == read_service(LIMITED)
    await ctl(box, f"backup {tmp_path}/saved")
    changed = await ctl(box, "service change db client_max_rate=5 exempt_clients=10.1.0.0/16,::2 --unset on_limit")
    assert all(text in changed for text in ("30/3s", "5/1s", "1000 networks", "10.1.0.0/16,::2", "on_limit"))
    await ctl(box, f"restore {tmp_path}/saved --force")
    assert box.consensus.state.shared.by_name["db"] == read_service(LIMITED)


async def test_a_member_keeps_its_maximum_through_other_edits(box: Box, tmp_path: Path) -> None:
    await ctl(box, f"apply {written(tmp_path)} --owner team")
    for edit in (f"member add db {B} --weight 3", f"member drain db {B} --yes", f"member undrain db {B}"):
        await ctl(box, edit)
        assert maxima(box) == {A: 100, B: 7}
    assert "max_connections 9" in await ctl(box, f"member add db {A} --set max_connections=9")
    await ctl(box, "service change db --unset max_connections")
    assert maxima(box) == {A: 9, B: 7}


def test_each_address_of_a_host_name_gets_the_maximum() -> None:
    service = read_service(PLAIN | {"nodes": [{"hostname": "db.example.com", "max_connections": 7}]})
    shared = expanded(SharedConfig(services=(service,)), {"db.example.com": Answer((A, B))}, SharedConfig())
    assert [(member.node, member.max_connections) for member in shared.services[0].members] == [(A, 7), (B, 7)]


def test_only_a_service_that_uses_a_key_gets_another_hash() -> None:
    def hash_of(keys: dict[str, object]) -> str:
        return SharedConfig(services=(read_service(PLAIN | keys),)).hash

    released = "cfbff900ec2b4a98"  # Version 0.8.0 gives this hash.
    assert hash_of({}) == hash_of({"on_limit": "refuse", "exempt_clients": []}) == released
    hashes = {hash_of({key: value}) for key, value in LIMITED.items()}
    assert len(hashes - {released}) == 6  # These are the service's five keys and the member's.


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"maxconn": 5}, "maxconn: unknown key: did you mean max_connections?"),
        ({"nodes": [{"node": A, "maxconn": 5}]}, "nodes[0].maxconn: unknown key: did you mean max_connections?"),
        ({"conn_rate": 5}, "conn_rate: unknown key: did you mean client_max_rate?"),
        ({"max_connections": 0}, "max_connections = 0: must be a whole number from 1 to 1000000"),
        ({"client_max_connections": True}, "client_max_connections = true: must be a whole number"),
        *(
            ({"client_max_rate": rate}, f"client_max_rate = {json.dumps(rate)}: write 1 to 1000000 connections in")
            for rate in ("fast", "0/s", "5/0s", "5/2h", "5/s\n", -1, 0.5, True, [])
        ),
        ({"exempt_clients": ["10.0.0.1/8"]}, 'exempt_clients[0] = "10.0.0.1/8": has host bits set'),
        ({"exempt_clients": [*OFFICES, A]}, "exempt_clients: there are 1001, and the limit is 1000"),
        ({"on_limit": "drop"}, 'on_limit = "drop": must be "refuse" or "report"'),
        ({"mode": "l2", "nodes": [{"node": A, "max_connections": 5}]}, "max_connections = 5: l2 does not track"),
        ({"mode": "l3", "protocols": ["udp"], "client_max_rate": 5}, 'client_max_rate = "5/1s": l3 cannot see'),
    ],
)
def test_a_mistake_is_explained_in_one_line(keys: dict[str, object], error: str) -> None:
    with pytest.raises(InvalidKeyError) as raised:
        read_service(PLAIN | keys)
    (line,) = str(raised.value).splitlines()
    assert line.startswith(error)


def test_exempt_clients_count_towards_the_networks_of_all_services() -> None:
    first = Service("web", 80, 80, exempt_clients=tuple(OFFICES))
    services = tuple(replace(first, name=f"web-{port}", port=port) for port in range(1, 102))
    with pytest.raises(InvalidKeyError, match="allow, deny and exempt_clients: all services together list 101000"):
        at_once(validate_config(SharedConfig(services=services), Reserved(), label))
