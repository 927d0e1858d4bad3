"""Test the cache of compiled programs. A cached program still gets the secrets and addresses of its own start."""

import struct
from dataclasses import replace

import pytest
from scapy.layers.inet import IP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether

from gale.config import load_lb
from gale.core.config.shared_config import SLOTS
from gale.dataplane.encoding.address import packed
from gale.dataplane.inspection.explain import explainers
from gale.dataplane.listening.services import listeners
from gale.dataplane.programs.program import FLOW_ENTRIES_PER_FLOW, Secrets, is_compiled, load, load_source
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.lb.machine.programs import compile_for
from gale.linux.bpf import compiler, program_cache
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.c_types import ARRAY, Layout
from gale.linux.bpf.test_run import run_program
from tests.packet.balancer import SETTINGS, Balancer, Entry
from tests.packet.packets import CLIENT, SIX, SOURCE, FrameBuilder
from tests.support.about import ROOT

OTHER = replace(SETTINGS, source_address="10.0.0.2", source_address6="2001:db8:1::2")
WORD = (1 << 64) - 1
TEXT = b"#include <uapi/linux/bpf.h>\nint program(struct xdp_md *ctx) { return %s; }\n"

pytestmark = [pytest.mark.thorough("compiles"), pytest.mark.usefixtures("bpf")]


def mixed(number: int) -> int:
    """Mix a number as bpf/lib/hash.h does."""
    number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & WORD
    number = (number ^ number >> 27) * 0x94D049BB133111EB & WORD
    return number ^ number >> 31


def indexes(entry: Entry, secrets: Secrets) -> set[int]:
    """Return the indexes at which bpf/flows/flow.h would store this flow."""
    first, second = struct.unpack("=2Q", packed(entry.client))
    (port,) = struct.unpack("=H", struct.pack("!H", entry.client_port))
    rest = (port << 16 | entry.listener) * (secrets.second | 1) & WORD
    hashed = mixed((mixed(secrets.first ^ first) ^ second) + rest & WORD)
    return {hashed % (FLOW_ENTRIES_PER_FLOW * SETTINGS.flows) ^ way for way in range(4)}


def source_of(frame: bytes) -> str:
    packet = Ether(frame)
    return str(packet[IP].src if IP in packet else packet[IPv6].src)


@pytest.mark.release("it compiles with an empty cache")
@pytest.mark.usefixtures("empty_cache")
def test_a_cached_program_gets_its_own_secrets_and_addresses() -> None:
    known = Secrets(0x0123456789ABCDEF, 0xFEDCBA9876543210), Secrets(5, 0)
    compiled, cached = Balancer(SETTINGS, known[0]), Balancer(OTHER, known[1])
    assert compiled.program.file is None
    assert cached.program.file is not None
    explain_programs = explainers(cached.program)
    own = {4: (SOURCE, "10.0.0.2"), 6: (SIX[SOURCE], "2001:db8:1::2")}
    for version, sources in own.items():
        syn = FrameBuilder(version).from_client("S")
        for balancer, secrets, source in zip((compiled, cached), known, sources, strict=True):
            balancer.forget_flows()
            outcome = balancer.public(syn)
            assert (outcome.verdict, source_of(outcome.packet)) == ("opened", source)
            (entry,) = balancer.flows.entries()
            assert entry.client == FrameBuilder(version).address(CLIENT)
            assert entry.index in indexes(entry, secrets)
        assert source_of(run_program(explain_programs.fds["gale_explain_public"], bytes(syn)).packet) == sources[1]


@pytest.mark.usefixtures("empty_cache")
def test_a_cached_program_is_not_compiled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert load_source(TEXT % b"XDP_DROP", [], {"program": "xdp"}).file is None
    monkeypatch.setattr(compiler, "WITHIN_S", 0.0)
    program = load_source(TEXT % b"XDP_DROP", [], {"program": "xdp"})
    assert [program.file] == list(program_cache.DIRECTORY.iterdir())
    assert run_program(program.fds["program"], bytes(64)).returned == 1
    with pytest.raises(DataplaneError, match="the compiler has not ended within 0 s"):
        load_source(TEXT % b"XDP_PASS", [], {"program": "xdp"})


@pytest.mark.usefixtures("empty_cache")
def test_the_verifier_also_checks_cached_programs() -> None:
    for _ in range(2):
        with pytest.raises(DataplaneError, match=r"^bpf/: program: the kernel refuses it: invalid access to packet"):
            load_source(TEXT % b"*(int *)(long)ctx->data", [], {"program": "xdp"})
    assert len(list(program_cache.DIRECTORY.iterdir())) == 1


def test_a_map_that_the_kernel_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    """This can happen if there was enough memory for the map when the program was compiled."""
    large = Layout("large", ARRAY, 4, 1 << 31, 1 << 31, 0, "unsigned int", "char")
    monkeypatch.setattr(program_cache, "compiled", lambda *_: (Compiled({5: large}, {}), None))
    with pytest.raises(DataplaneError, match=r"^bpf/: map large: the kernel refuses it: \w"):
        load_source(b"", [], {})


def test_a_clone_on_arm64_compiles_what_a_package_has(monkeypatch: pytest.MonkeyPatch) -> None:
    """BCC takes the processor from the variable ARCH, and otherwise from the machine."""
    text = b"#if defined(__x86_64__)\n%s#endif\n" % (TEXT % b"XDP_PASS")
    monkeypatch.setenv("ARCH", "arm64")
    assert compiler.compile_text(text, [], ["program"]).programs["program"]


@pytest.mark.release("it compiles every build of a package")
@pytest.mark.usefixtures("empty_cache")
def test_a_first_start_finds_what_was_compiled_for_the_sample() -> None:
    """These programs are compiled when the package is installed."""
    config = replace(load_lb(ROOT / "cmd/lb.toml"), private_interface="lo", public_interface="lo")
    settings = DataplaneSettings(
        public_interface="lo",
        private_interface="lo",
        source_address="192.168.1.2",
        source_address6=None,
        listeners=listeners(config.shared.services, ("203.0.113.2",), "lo"),
        slots=SLOTS,
        flows=config.file.forwarding.flows,
        learning_s=config.file.forwarding.learning_time / 1_000,
    )
    assert not is_compiled(settings)
    compile_for(config)
    assert is_compiled(settings)
    program = load(settings)
    assert program.file is not None
    program.close()
