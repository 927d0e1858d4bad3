"""Reads configurations of HAProxy, keepalived and IPVS, and writes them as lb.toml."""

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
    """What a file can refer to."""

    environment: Mapping[str, str]
    config_id: str
    included: ReadIncluded


def recognise(file: str, text: str) -> str:
    """The kind of a file, by the line that comes first. Raises ConfigError."""
    found = [
        (match.start(), kind) for kind, sign in _SIGNATURES.items() if (match := re.search(sign, text, re.MULTILINE))
    ]
    if not found:
        raise ConfigError(
            f"{file}: it is no haproxy.cfg, keepalived.conf or output of ipvsadm -S -n: name its kind with --from"
        )
    return min(found)[1]


def read(file: str, text: str, kind: str, context: ImportContext) -> Imported:
    match kind:
        case "haproxy":
            return read_haproxy(file, text, context.environment, context.included)
        case "keepalived":
            return read_keepalived(file, text, context.included, context.config_id)
    return read_ipvsadm(file, text)
