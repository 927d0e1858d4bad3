"""Tests SIP with RTP, which needs many ports and the same node for each client. e2e/pair/test_ftp.py has FTP."""

import re
import shutil
import socket
import struct
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from scapy.layers.inet import IP, UDP
from scapy.layers.l2 import Ether
from scapy.utils import wrpcap

from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import MATRIX, MATRIX_IDS, MODES
from tests.support.ctl import Ctl
from tests.support.labs import VIRTUAL
from tests.support.reconfigure import reconfigured, reload, without_firewalls
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import until

OPTIONS = VIRTUAL
CALLS = 3
READY_WITHIN_S = 20.0 * TIMEOUT_FACTOR
PACKETS, SAMPLES = 50, 160
"""A second of speech has this many packets, and each packet has this many samples."""
RTP_HEADER, PCMA = 12, 8
SERVICE = """
[[service]]
name = "sip-{mode}"
mode = "{mode}"
protocols = ["udp"]
ports = [{port}, "{first}-{last}"]
affinity = "client"
addresses = ["{addresses}"]
"""

pytestmark = pytest.mark.release


def ports(mode: str) -> tuple[int, int, int]:
    """Return a service's control port and the ends of its port range. The modes share addresses, so their ports
    differ."""
    control = 5060 + int(mode[1:])
    return control, 10 * control, 10 * control + 9


def address(lab: Lab, version: int) -> str:
    return dict(lab.topology.instance("lb-0").serves)[version]


@pytest.fixture
def serving(lab: Lab, mode: str) -> Iterator[Lab]:
    """Give the lab a service for SIP in the test's mode."""
    file, served = lab.store.config("lb-0"), '", "'.join(address(lab, version) for version in (4, 6))
    with without_firewalls(lab), reconfigured(lab):
        port, first, last = ports(mode)
        file.write_text(
            file.read_text() + SERVICE.format(mode=mode, port=port, first=first, last=last, addresses=served)
        )
        reload(lab, "lb-0")
        until(lambda: missing_members(lab), READY_WITHIN_S, pause_s=0.1)
        yield lab


def missing_members(lab: Lab) -> str | None:
    """Return None once all three nodes have slots in the lab's own services and in the new one."""
    listed = Ctl.of(lab)("service list -o json", code=None)
    return None if listed.count('"routing": 3,') == len(MODES) + 1 else listed


def missing_listener(lab: Lab, port: int) -> str | None:
    command = ["ss", "-Hltun", "sport", str(port)]
    silent = [node for node in clients.nodes(lab) if not lab.run(node, command).stdout]
    return f"nothing listens at port {port} of {silent}" if silent else None


@contextmanager
def on_nodes(lab: Lab, commands: dict[str, Sequence[str]], port: int) -> Iterator[None]:
    """Run one program on each node during the block, which begins once all listen at the port."""
    running = [subprocess.Popen(lab.command(node, command)) for node, command in commands.items()]
    try:
        until(lambda: missing_listener(lab, port), READY_WITHIN_S, pause_s=0.1)
        yield
    finally:
        for process in running:
            process.terminate()
        for process in running:
            process.wait()


class Echoes:
    """Echoes counts the media packets that return to the client, by their source port."""

    def __init__(self, lab: Lab) -> None:
        client = lab.topology.client.namespace
        self._sniffer = netns.inside(
            client, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
        )
        self._sniffer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        self._sniffer.setblocking(False)

    def count(self) -> Counter[int]:
        """Count the packets that have arrived since the last call."""
        counts = Counter[int]()
        while True:
            try:
                packet, (_, _, kind, *_) = self._sniffer.recvfrom(2048)
            except BlockingIOError:
                return counts
            header = {4: 20, 6: 40}[packet[0] >> 4] if packet[0] >> 4 in (4, 6) else 0
            protocol = packet[9] if header == 20 else packet[6]
            if kind != socket.PACKET_OUTGOING and header and protocol == socket.IPPROTO_UDP:
                counts[int.from_bytes(packet[header : header + 2])] += len(packet) == header + 8 + RTP_HEADER + SAMPLES

    def close(self) -> None:
        self._sniffer.close()


def speech(file: Path) -> Path:
    """Write a second of audio as RTP packets to a capture file."""
    packets = [
        Ether()
        / IP()
        / UDP(dport=6000)
        / struct.pack("!BBHII", 0x80, PCMA, number, SAMPLES * number, 1)
        / bytes(SAMPLES)
        for number in range(PACKETS)
    ]
    for number, packet in enumerate(packets):
        packet.time = number / PACKETS
    wrpcap(str(file), packets)
    return file


def scenario(name: str, changes: Sequence[tuple[str, str]], file: Path) -> Path:
    """Write one of sipp's built-in scenarios to a file, with these replacements applied."""
    text = subprocess.run(["sipp", "-sd", name], capture_output=True, text=True, check=False).stdout
    for pattern, new in changes:
        text, times = re.subn(pattern, new, text, flags=re.DOTALL)
        assert times, pattern
    file.write_text(text)
    return file


@pytest.mark.skipif(shutil.which("sipp") is None, reason="needs sipp: apt-get install sip-tester")
@pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)
def test_sip_with_rtp(serving: Lab, tmp_path: Path, mode: str, version: int) -> None:
    """A call's media must reach the node that answered the call, and return. Each node has its own media port."""
    (port, first, _), commands = ports(mode), {}
    served = address(serving, version)
    answer = scenario("uas", [(r"\[media_ip\]", served)], tmp_path / "uas.xml")
    for number, node in enumerate(serving.topology.node_instances):
        own = node.address("private", version) if mode == "l4" else served
        media = ["-mi", str(own), "-mp", str(first + 2 * number), "-rtp_echo"]
        (tmp_path / node.name).mkdir()
        sipp = ["sipp", "-sf", str(answer), "-i", str(own), "-bind_local", "-p", str(port), *media, "-nostdin"]
        commands[node.name] = ["env", "-C", str(tmp_path / node.name), *sipp]
    play = f'play_pcap_audio="{speech(tmp_path / "speech.pcap")}"/>\\1<pause milliseconds="1500"/>\\2<send'
    changes = [(r'play_pcap_audio="pcap/g711a.pcap"/>(.*?)<pause.*?DTMF.*?(<!--[^<]*)<send', play)]
    call = scenario("uac_pcap", changes, tmp_path / "uac.xml")
    target = f"[{served}]:{port}" if version == 6 else f"{served}:{port}"
    client = serving.topology.client.address(serving.topology.layout.front.value, version)
    once = ["sipp", "-sf", str(call), "-i", str(client), target, "-m", "1", "-nostdin", "-timeout", "20s"]
    echoes = Echoes(serving)
    try:
        with on_nodes(serving, commands, port):
            until(lambda: None if not serving.run("client", once).returncode else "a call", READY_WITHIN_S)
            echoes.count()
            for _ in range(CALLS):
                result = serving.run("client", once)
                assert not result.returncode, result.stdout
            echoed = +echoes.count()
    finally:
        echoes.close()
    assert len(echoed) == 1, "all of them reach one node"
    assert sum(echoed.values()) >= 0.9 * CALLS * PACKETS, echoed
