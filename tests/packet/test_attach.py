"""Test attaching programs to interfaces: gale replaces its own without a gap, and never replaces foreign ones."""

import pytest
from structlog.testing import capture_logs

from gale.dataplane.programs.program import Program, load_source
from gale.errors import DataplaneError, HostError
from gale.linux.bpf.syscall import program_info
from gale.linux.netlink import attach
from gale.linux.netlink.interfaces import interface_index
from gale.linux.netlink.pyroute import ask
from tests.packet.attached import detach_filter, xdp_program
from tests.packet.network import Network, run
from tests.support.foreign_programs import hide_tcx

SOURCE = b"""
#include <uapi/linux/bpf.h>
#include <linux/pkt_cls.h>
int gale_public(struct xdp_md *ctx) { return XDP_PASS; }
int foreign(struct xdp_md *ctx) { return XDP_PASS; }
int gale_private(struct __sk_buff *skb) { return TC_ACT_UNSPEC; }
"""
KINDS = {"gale_public": "xdp", "foreign": "xdp", "gale_private": "tc"}
XDP_GENERIC = 2  # linux/if_link.h
PUBLIC, PRIVATE = "gale_public", "gale_private"


@pytest.fixture(scope="module")
def programs() -> tuple[Program, Program]:
    return load_source(SOURCE, [], KINDS), load_source(SOURCE, [], KINDS)


@pytest.fixture(params=["as the kernel is", "without TCX"])
def net(net: Network, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Network:
    if request.param == "without TCX":
        hide_tcx(monkeypatch)
    return net


def number(descriptor: int) -> int:
    return program_info(descriptor).id


@pytest.mark.parametrize("mode", ["native", "generic"])
def test_an_xdp_program_is_replaced_in_its_mode(net: Network, programs: tuple[Program, Program], mode: str) -> None:
    """A veth supports native mode, which the kernel would use if a request named no mode."""
    old, new = programs
    if mode == "native":
        assert attach.attach_xdp("public", old.public_fd, PUBLIC) == mode
    else:
        generic = {"attrs": [("IFLA_XDP_FD", old.public_fd), ("IFLA_XDP_FLAGS", XDP_GENERIC)]}
        ask(lambda ipr: ipr.link("set", index=interface_index("public"), xdp=generic))
    assert xdp_program("public") == PUBLIC
    assert attach.attach_xdp("public", new.public_fd, PUBLIC) == mode
    assert attach.xdp_program_id("public") == number(new.public_fd)
    assert attach.detach_xdp("public", PUBLIC)
    assert xdp_program("public") is None
    assert not attach.detach_xdp("public", PUBLIC)


def test_a_foreign_xdp_program_stays(net: Network, programs: tuple[Program, Program]) -> None:
    attach.attach_xdp("public", programs[0].fds["foreign"], "foreign")
    with pytest.raises(DataplaneError, match="public: another XDP program is attached, 'foreign': detach it"):
        attach.attach_xdp("public", programs[0].public_fd, PUBLIC)
    assert not attach.detach_xdp("public", PUBLIC)
    assert xdp_program("public") == "foreign"
    assert attach.detach_xdp("public", "foreign")


def test_a_new_filter_runs_before_the_old_ones(net: Network, programs: tuple[Program, Program]) -> None:
    old, new = (program.fds[PRIVATE] for program in programs)
    attach.attach_filter("private", old, PRIVATE)
    handle = attach.add_filter("private", new, PRIVATE)
    assert attach.filters("private", PRIVATE) == [number(new), number(old)]
    newest = load_source(SOURCE, [], KINDS)
    third = attach.add_filter("private", newest.fds[PRIVATE], PRIVATE)
    assert attach.filters("private", PRIVATE) == [number(newest.fds[PRIVATE]), number(new), number(old)]
    assert attach.remove_filters("private", PRIVATE, only=third) == 1
    assert attach.remove_filters("private", PRIVATE, but=handle) == 1
    assert attach.filters("private", PRIVATE) == [number(new)]
    attach.attach_filter("private", old, PRIVATE)
    assert attach.filters("private", PRIVATE) == [number(old)]


@pytest.mark.parametrize("direction", ["ingress", "egress"])
def test_foreign_filters_and_their_qdisc_stay(net: Network, programs: tuple[Program, Program], direction: str) -> None:
    attach.attach_filter("private", programs[1].fds[PRIVATE], "foreign", direction)
    attach.attach_filter("private", programs[0].fds[PRIVATE], PRIVATE)
    assert set(attach.filter_names("private", direction)) >= {"foreign"}
    detach_filter("private", PRIVATE)
    assert attach.filter_names("private", direction) == ["foreign"]
    assert attach.has_clsact("private")
    detach_filter("private", "foreign", direction)
    assert not attach.has_clsact("private")
    assert "clsact" not in run("tc", "qdisc", "show", "dev", "private")


def test_an_interface_that_does_not_exist(net: Network, programs: tuple[Program, Program]) -> None:
    own = programs[0]
    for request in (
        lambda: attach.attach_xdp("nosuch0", own.public_fd, PUBLIC),
        lambda: attach.detach_xdp("nosuch0", PUBLIC),
        lambda: attach.attach_filter("nosuch0", own.fds[PRIVATE], PRIVATE),
        lambda: detach_filter("nosuch0", PRIVATE),
    ):
        with pytest.raises(HostError, match="no interface 'nosuch0' on this machine; there are lo, private, public"):
            request()


def test_a_refusal_names_every_mode_that_was_tried(net: Network, programs: tuple[Program, Program]) -> None:
    """The kernel refuses a TC program for XDP, and an XDP program for TC."""
    with pytest.raises(DataplaneError, match=r"public: XDP program refused, native: .*; generic: "):
        attach.attach_xdp("public", programs[0].fds[PRIVATE], PUBLIC)
    with pytest.raises(DataplaneError, match="private: TC filter refused: "):
        attach.attach_filter("private", programs[0].public_fd, PRIVATE)


def test_the_kernels_reason_for_generic_mode_is_logged(net: Network, programs: tuple[Program, Program]) -> None:
    for end, name in ((net.balancer, "public"), (net.client, "eth0")):
        net.ip(end, "link", "set", name, "mtu", "9000")
    with capture_logs() as logs:
        assert attach.attach_xdp("public", programs[0].public_fd, PUBLIC) == "generic"
    (line,) = [line["event"] for line in logs]
    assert line.startswith("public: falling back to generic XDP, which is slower: ")
    assert "MTU is too large" in line
