"""Converts configurations of HAProxy, keepalived and IPVS into an lb.toml, for `gale-ctl import`.

The conversion has three steps. First, a reader for each format (haproxy.py, keepalived.py, ipvsadm.py) turns a file
into the common model of model.py. Second, plan.py maps that model to gale's services, nodes and floating addresses,
using what is known about this machine. Third, lb_toml.py writes the result.

No line is dropped silently. Each one is either converted, or gets a note that says what differs and what to do instead.
The notes are the advice that the operator reads.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from gale.errors import ConfigError
from gale.importers.haproxy import read_haproxy
from gale.importers.haproxy_lines import SECTIONS
from gale.importers.ipvsadm import read_ipvsadm
from gale.importers.keepalived import read_keepalived
from gale.importers.keepalived_blocks import ReadIncluded
from gale.importers.model import Imported

_SIGNATURES = {
    "haproxy": rf"^[^\S\n]*({'|'.join(sorted(SECTIONS))})\b(?!\s*\{{)",
    "keepalived": r"^[^\S\n]*(global_defs|vrrp_\w+|virtual_server\w*|static_\w+|include|real_server)\b",
    "ipvsadm": r"^[^\S\n]*(sudo\s+)?(\S*ipvsadm\s+)?(-A|--add-service)\s",
}
KINDS = tuple(_SIGNATURES)


@dataclass(frozen=True, slots=True)
class ImportContext:
    """An ImportContext supplies what a file can refer to: variables, keepalived's config ID, and included files."""

    environment: Mapping[str, str]
    config_id: str
    included: ReadIncluded


def recognise(file: str, text: str) -> str:
    """Return the format of a file, judging by the first line that is typical of one. Raises ConfigError."""
    matches = [
        (match.start(), kind)
        for kind, signature in _SIGNATURES.items()
        if (match := re.search(signature, text, re.MULTILINE))
    ]
    if not matches:
        raise ConfigError(
            f"{file}: it is not a haproxy.cfg, a keepalived.conf or the output of ipvsadm -S -n:"
            " name its format with --from"
        )
    return min(matches)[1]


def read(file: str, text: str, kind: str, context: ImportContext) -> Imported:
    """Read a file with the reader for its format."""
    match kind:
        case "haproxy":
            return read_haproxy(file, text, context.environment, context.included)
        case "keepalived":
            return read_keepalived(file, text, context.included, context.config_id)
    return read_ipvsadm(file, text)
