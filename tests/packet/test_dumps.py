"""Test that netlink dumps are complete, even if entries are added and removed while they are read."""

import socket
import struct
import threading
from unittest import mock

import pytest

from gale.linux.netlink import dumps, interfaces
from gale.linux.netlink.client import NetlinkSocket
from gale.node.prepare.survey import survey
from tests.packet.network import Network, run
from tests.support.timeouts import WAIT_S

HEADER = struct.Struct("=IHHII")
DONE, INTERRUPTED = 3, 0x10


def message(kind: int, flags: int, sequence: int, body: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, flags, sequence, 0) + body


def dumped(*answers: bytes) -> list[bytes]:
    """Return the entries of a dump from a socket that returns these datagrams, whatever is sent to it."""
    client, server = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with client, server, mock.patch("gale.linux.netlink.client.open_socket", return_value=client):
        client.settimeout(WAIT_S)
        for answer in answers:
            server.send(answer)
        return [entry.head for entry in dumps.dump(18, bytes(4))]


@pytest.mark.parametrize("marked", ["an entry", "the end"])
def test_an_interrupted_dump_is_repeated(marked: str) -> None:
    entry, end = (INTERRUPTED, 0) if marked == "an entry" else (0, INTERRUPTED)
    broken = message(16, entry, 1, b"one!") + message(DONE, end, 1, bytes(4))
    whole = message(16, 0, 2, b"one!") + message(16, 0, 2, b"two!"), message(DONE, 0, 2, bytes(4))
    assert dumped(broken, *whole) == [b"one!", b"two!"]


def test_dumps_that_are_always_interrupted_are_merged() -> None:
    names = enumerate((b"one!", b"two!") * 5, 1)
    turns = [message(16, INTERRUPTED, turn, name) + message(DONE, 0, turn, bytes(4)) for turn, name in names]
    assert set(dumped(*turns)) == {b"one!", b"two!"}


def test_lasting_interfaces_are_listed_while_others_come_and_go(net: Network) -> None:
    """This happens on a machine where containers start and stop. gale-node's survey is checked too."""
    over = threading.Event()

    def churn() -> None:
        for number in range(10):
            run("ip", "-n", net.balancer, "link", "add", f"stays{number}", "type", "veth", "peer", "name", f"p{number}")
        while not over.is_set():
            text = "\n".join(
                f"link add c{n} type veth peer name d{n}\naddress add 10.9.{n}.1/24 dev c{n}" for n in range(9)
            )
            run("ip", "-n", net.balancer, "-batch", "-", text=text)
            run("ip", "-n", net.balancer, "-batch", "-", text="\n".join(f"link del c{n}" for n in range(9)))

    thread = threading.Thread(target=churn)
    thread.start()
    try:
        for _ in range(100):
            assert {"lo", "public", "private"} <= interfaces.interfaces().keys()
            assert interfaces.local_addresses()["private"] == ("10.0.0.1",)
            assert survey(["10.0.0.11"], programs=True).routes_to["10.0.0.11"].interface == "private"
    finally:
        over.set()
        thread.join()


def test_deprecated_addresses_come_last(net: Network) -> None:
    """A deprecated address is chosen only if there is no other."""
    net.ip(net.balancer, "address", "add", "fd00::5/64", "dev", "private", "preferred_lft", "0")
    assert interfaces.interface_addresses("private", 6)[-1] == "fd00::5"
    net.ip(net.balancer, "address", "del", "fd00::1/64", "dev", "private")
    assert interfaces.interface_addresses("private", 6) == ("fd00::5",)


def test_one_interface_is_found_by_its_name(net: Network) -> None:
    kernel = NetlinkSocket()
    interface = dumps.interface("public", kernel)
    assert interface == dumps.interfaces()[interface.index]
    assert dumps.interface("nosuch0", kernel) is None
    kernel.close()
