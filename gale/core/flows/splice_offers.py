"""Decides which TCP options gale offers to the clients of a port at which it answers handshakes itself.

gale sends its SYN/ACK before it knows which server will get the connection, and cannot take anything back later. So it
offers only what all servers behind the port support.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

SMALL_MSS = 1_220  # This fits the smallest MTU of IPv6. Below it, the number of packets grows noticeably.
SMALL_WINDOW = (
    4_096  # Below this, the packet path asks clients for segments of 512 bytes (bpf/splice/splice_cookies.c).
)


class TcpOptions(NamedTuple):
    """TcpOptions are what a SYN/ACK announces. `scaling` says whether it has a window scale."""

    mss: int
    window: int
    sack: bool
    timestamps: bool
    scaling: bool


def common_options(servers: Collection[TcpOptions]) -> TcpOptions:
    """Return the best options that suit each of these servers. There must be at least one.

    gale translates windows, so it offers to scale them if any server does.
    """
    mss, window, sack, timestamps, scaling = zip(*servers, strict=True)
    return TcpOptions(min(mss), min(window), all(sack), all(timestamps), any(scaling))


def best_options(servers: Collection[TcpOptions]) -> TcpOptions:
    """Return the best value that any of these servers has for each option."""
    return TcpOptions(*map(max, zip(*servers, strict=True)))


def drawbacks(server: TcpOptions, best: TcpOptions) -> Iterator[str]:
    """Describe what gale cannot make up for in a server's options, and give the remedy. `best` is about its port."""
    if best.sack and not server.sack:
        yield "has no SACK, so all connections at its port recover slowly from loss: enable it (net.ipv4.tcp_sack = 1)"
    if server.mss < SMALL_MSS <= best.mss:
        yield f"takes segments of only {server.mss} bytes, so all uploads at its port use those: raise its MTU"
    if server.window < SMALL_WINDOW:
        yield (
            f"has a window of only {server.window} bytes, so all uploads at its port use small segments:"
            " raise its receive buffer (SO_RCVBUF or net.ipv4.tcp_rmem)"
        )
