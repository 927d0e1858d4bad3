"""Tests passive FTP and SIP with RTP, using real programs that need many ports and the same node for each client."""

import re
import shutil
import socket
import struct
import subprocess
import tempfile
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
FILES, CALLS = 6, 3
READY_WITHIN_S = 20.0 * TIMEOUT_FACTOR
PACKETS, SAMPLES = 50, 160
"""A second of speech has this many packets, and each packet has this many samples."""
RTP_HEADER, PCMA = 12, 8
SERVICE = """
[[service]]
name = "{name}-{mode}"
mode = "{mode}"
protocols = ["{protocol}"]
ports = [{port}, "{first}-{last}"]
affinity = "client"
addresses = ["{addresses}"]
"""
VSFTPD = """
listen_ipv6=YES
listen_port={port}
background=NO
anonymous_enable=YES
local_enable=NO
no_anon_password=YES
anon_root={root}
port_enable=NO
pasv_min_port={first}
pasv_max_port={last}
pasv_address={address}
"""

pytestmark = pytest.mark.release
cells = pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)


def needs(program: str, package: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"needs {program}: apt-get install {package}")


def ports(name: str, mode: str) -> tuple[int, int, int]:
    """Return a service's control port and the ends of its port range. The modes share addresses, so their ports
    differ."""
    number = int(mode[1:])
    control = {"ftp": 2100, "sip": 5060}[name] + number
    return control, 10 * control, 10 * control + 9


def address(lab: Lab, version: int) -> str:
    return dict(lab.topology.instance("lb-0").serves)[version]


@pytest.fixture
def serving(lab: Lab, mode: str) -> Iterator[Lab]:
    """Give the lab a service for FTP and one for SIP in the test's mode."""
    file, served = lab.store.config("lb-0"), '", "'.join(address(lab, version) for version in (4, 6))
    with without_firewalls(lab), reconfigured(lab):
        for name, protocol in (("ftp", "tcp"), ("sip", "udp")):
            port, first, last = ports(name, mode)
            table = SERVICE.format(
                name=name, mode=mode, protocol=protocol, port=port, first=first, last=last, addresses=served
            )
            file.write_text(file.read_text() + table)
        reload(lab, "lb-0")
        until(lambda: missing_members(lab), READY_WITHIN_S, pause_s=0.1)
        yield lab


def missing_members(lab: Lab) -> str | None:
    """Return None once all three nodes have slots in the lab's own services and in the two new ones."""
    listed = Ctl.of(lab)("service list -o json", code=None)
    return None if listed.count('"routing": 3,') == len(MODES) + 2 else listed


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


@pytest.fixture
def folder() -> Iterator[Path]:
    """Yield a temporary folder that every user may read."""
    with tempfile.TemporaryDirectory() as name:
        path = Path(name)
        path.chmod(0o755)
        yield path


@needs("vsftpd", "vsftpd")
@cells
def test_ftp_in_passive_mode(serving: Lab, folder: Path, mode: str, version: int) -> None:
    """Control and data connections must reach the same node, because any other would refuse the data connection."""
    (port, first, last), commands = ports("ftp", mode), {}
    for node in serving.topology.node_instances:
        root, file = folder / node.name, folder / f"{node.name}.conf"
        root.mkdir()
        (root / "name").write_text(f"{node.name}\n")
        file.write_text(VSFTPD.format(port=port, first=first, last=last, root=root, address=address(serving, 4)))
        commands[node.name] = ["vsftpd", str(file)]
    target = f"[{address(serving, 6)}]" if version == 6 else address(serving, 4)
    curl = ["curl", "--silent", "--show-error", "--max-time", "15", *[f"ftp://{target}:{port}/name"] * FILES]
    with on_nodes(serving, commands, port):
        until(lambda: serving.run("client", curl).stderr or None, READY_WITHIN_S)
        for extra in ([], ["--disable-epsv"] if version == 4 else []):
            result = serving.run("client", [*curl, *extra])
            assert not result.stderr
            names = result.stdout.split()
            assert len(names) == FILES
            assert len(set(names)) == 1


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


@needs("sipp", "sip-tester")
@cells
def test_sip_with_rtp(serving: Lab, folder: Path, mode: str, version: int) -> None:
    """A call's media must reach the node that answered the call, and return. Each node has its own media port."""
    (port, first, _), commands = ports("sip", mode), {}
    served = address(serving, version)
    answer = scenario("uas", [(r"\[media_ip\]", served)], folder / "uas.xml")
    for number, node in enumerate(serving.topology.node_instances):
        own = node.address("private", version) if mode == "l4" else served
        media = ["-mi", str(own), "-mp", str(first + 2 * number), "-rtp_echo"]
        (folder / node.name).mkdir()
        sipp = ["sipp", "-sf", str(answer), "-i", str(own), "-bind_local", "-p", str(port), *media, "-nostdin"]
        commands[node.name] = ["env", "-C", str(folder / node.name), *sipp]
    play = f'play_pcap_audio="{speech(folder / "speech.pcap")}"/>\\1<pause milliseconds="1500"/>\\2<send'
    changes = [(r'play_pcap_audio="pcap/g711a.pcap"/>(.*?)<pause.*?DTMF.*?(<!--[^<]*)<send', play)]
    call = scenario("uac_pcap", changes, folder / "uac.xml")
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
