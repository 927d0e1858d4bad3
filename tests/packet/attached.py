"""Inspects, adds and removes the programs on an interface, as an operator would with ip and tc."""

from gale.dataplane.programs.program import load_source
from gale.linux.bpf.by_id import program_name
from gale.linux.netlink import attach


def xdp_program(interface: str) -> str | None:
    """Return the name of the XDP program on an interface, or None if it has none. Raises HostError."""
    program_id = attach.xdp_program_id(interface)
    return program_name(program_id) if program_id else None


def detach_filter(interface: str, name: str, direction: str = "ingress") -> None:
    """Remove the filters with this name, and the clsact qdisc if it has no others."""
    attach.remove_filters(interface, name, direction)
    attach.remove_clsact(interface)


def attach_foreign_xdp(interface: str, name: str = "foreign") -> None:
    """Attach an XDP program that passes every frame."""
    program = load_source(f"int {name}(struct xdp_md *ctx) {{ return XDP_PASS; }}".encode(), [], {name: "xdp"})
    attach.attach_xdp(interface, program.fds[name], name)
