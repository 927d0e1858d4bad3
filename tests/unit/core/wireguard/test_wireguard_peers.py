"""Tests which WireGuard peers have to change, and how the changes are sent to wireguard-go."""

import socket
import threading
from base64 import b64decode
from pathlib import Path

import pytest

from gale.core.wireguard.peers import (
    PeerChanges,
    PeerState,
    Silence,
    WireGuardPeer,
    address6,
    own_addresses,
    peer_changes,
    silences,
)
from gale.errors import HostError
from gale.linux.netlink.wireguard import GoDevice
from gale.net.wireguard_keys import new_private_key, public_key

A, B = (public_key(new_private_key()) for _ in range(2))
HOME, AWAY = "192.0.2.1:51820", "192.0.2.99:4000"


def peer(key: str = A, endpoint: str = HOME, allowed: str = "10.0.0.1/32") -> WireGuardPeer:
    return WireGuardPeer(key, frozenset([allowed]), endpoint)


def test_members_have_an_ipv6_address_by_their_ipv4_address() -> None:
    """Every peer computes the address by itself, so the rule must never change."""
    assert address6("10.99.0.17") == "fdf7:4619:b654::a63:11"
    assert address6("0.0.0.1") == "fdf7:4619:b654::1"
    assert own_addresses("10.99.0.17") == {"10.99.0.17/32", "fdf7:4619:b654::a63:11/128"}


def test_peers_come_go_and_change() -> None:
    present = {A: PeerState(peer(A)), B: PeerState(peer(B))}
    assert not peer_changes([peer(A), peer(B)], present)
    assert peer_changes([peer(A)], present) == PeerChanges(removed=(B,))
    assert peer_changes([peer(A), peer(B)], {A: PeerState(peer(A))}) == PeerChanges(written=(peer(B),))
    moved = peer(B, allowed="10.0.0.2/32")
    assert peer_changes([peer(A), moved], present) == PeerChanges(written=(moved,))


def test_an_endpoint_that_was_learned_stays() -> None:
    assert not peer_changes([peer()], {A: PeerState(peer(endpoint=AWAY), handshake_s=1)})
    assert not peer_changes([peer(endpoint="")], {A: PeerState(peer(endpoint=AWAY))})
    assert peer_changes([peer()], {A: PeerState(peer(endpoint=AWAY))})


def test_keys_are_those_of_wireguard() -> None:
    """The keys are the first test vector of RFC 7748, section 6.1."""
    assert public_key("dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo=") == "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo="
    for wrong in ("AAAA", "not a key"):
        with pytest.raises(ValueError, match=r".+"):
            public_key(wrong)


def answering(path: Path, answer: bytes, asked: list[bytes]) -> threading.Thread:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen()

    def serve() -> None:
        with listener, listener.accept()[0] as connection:
            asked.append(connection.recv(4096))
            connection.sendall(answer)

    thread = threading.Thread(target=serve)
    thread.start()
    return thread


def test_wireguard_go_is_configured_and_queried(tmp_path: Path) -> None:
    asked: list[bytes] = []
    device = GoDevice(tmp_path / "wg0.sock")
    thread = answering(tmp_path / "wg0.sock", b"errno=0\n\n", asked)
    device.change(PeerChanges((A,), (WireGuardPeer(B, frozenset(["10.0.0.2/32"]), HOME, 25),)))
    thread.join()
    hexadecimal = [b64decode(key).hex() for key in (A, B)]
    assert asked.pop().decode().splitlines() == [
        "set=1",
        f"public_key={hexadecimal[0]}",
        "remove=true",
        f"public_key={hexadecimal[1]}",
        "replace_allowed_ips=true",
        "allowed_ip=10.0.0.2/32",
        "persistent_keepalive_interval=25",
        f"endpoint={HOME}",
        "",
    ]
    (tmp_path / "wg0.sock").unlink()
    lines = ["listen_port=9", f"public_key={hexadecimal[1]}", f"endpoint={AWAY}", "last_handshake_time_sec=7"]
    reply = "\n".join([*lines, "allowed_ip=10.0.0.2/32", "errno=0", "\n"])
    thread = answering(tmp_path / "wg0.sock", reply.encode(), asked)
    state = device.read()
    thread.join()
    assert (state.port, state.peers) == (9, {B: PeerState(WireGuardPeer(B, frozenset(["10.0.0.2/32"]), AWAY), 7)})


def test_errors_are_one_line(tmp_path: Path) -> None:
    device = GoDevice(tmp_path / "wg0.sock")
    with pytest.raises(HostError, match=r"wg0.sock: wireguard-go does not answer: .*No such file"):
        device.read()
    thread = answering(tmp_path / "wg0.sock", b"errno=-22\n\n", [])
    with pytest.raises(HostError, match="wireguard-go refuses it: Invalid argument"):
        device.read()
    thread.join()


@pytest.mark.parametrize("reply", [b"", b"listen_port=9\n", b"errno=0"])
def test_a_reply_that_is_cut_off_is_an_error(tmp_path: Path, reply: bytes) -> None:
    thread = answering(tmp_path / "wg0.sock", reply, [])
    with pytest.raises(HostError, match="before the end of its reply"):
        GoDevice(tmp_path / "wg0.sock").read()
    thread.join()


def test_a_peer_is_silent_while_packets_go_there_and_none_come() -> None:
    known: dict[str, Silence] = {}
    polls = []
    for received, sent in ((10, 10), (10, 20), (10, 20), (10, 30), (11, 40), (11, 41), (11, 41)):
        known = silences(known, {A: PeerState(peer(), received_bytes=received, sent_bytes=sent)})
        polls.append(known[A].polls)
    assert polls == [0, 1, 1, 2, 0, 1, 1]
    assert silences(known, {}) == {}
