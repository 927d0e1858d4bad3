"""Defines who a certificate belongs to.

A certificate names its holder in one URI: gale:lb:192.168.1.2, gale:node:web-1, gale:operator:NAME or gale:reader:NAME.
"""

import ipaddress
from dataclasses import dataclass, field
from enum import StrEnum

from gale.core.text.names import is_name

SCHEME = "gale"


class Role(StrEnum):
    """A Role says what kind of program or person a certificate belongs to."""

    LOAD_BALANCER = "lb"
    NODE = "node"
    OPERATOR = "operator"
    READER = "reader"


@dataclass(frozen=True, slots=True)
class Identity:
    """An Identity is the role and name in a certificate. Creating one raises ValueError for a malformed name."""

    role: Role
    name: str  # for a load balancer, its IP address in the quorum
    key: str = field(default="", compare=False, repr=False)  # the `key_id` of the certificate, if it comes from one

    def __post_init__(self) -> None:
        if self.role is Role.LOAD_BALANCER:
            if not _is_ipv4(self.name):
                raise ValueError(f"{self.name[:64]!r}: a load balancer is named by its private IPv4 address")
        elif not is_name(self.name):
            raise ValueError(f"{self.name[:64]!r}: a name has 1 to 64 letters, digits, dots, dashes and underscores")

    @property
    def uri(self) -> str:
        return f"{SCHEME}:{self.role}:{self.name}"

    def __str__(self) -> str:
        return f"{self.role} {self.name}"


def _is_ipv4(text: str) -> bool:
    try:
        return str(ipaddress.IPv4Address(text)) == text
    except ValueError:
        return False
