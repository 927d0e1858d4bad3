"""Converts configurations of HAProxy, keepalived and IPVS into an lb.toml, for `gale-ctl import`.

The conversion has three steps. First, a reader for each format (haproxy.py, keepalived.py, ipvsadm.py) turns a file
into the common model of model.py. Second, plan.py maps that model to gale's services, nodes and floating addresses,
and keepalived's scripts to a local check and an address command, using what is known about this machine. Third,
lb_toml.py writes the result.

No line is dropped silently. Each one is either converted, or gets a note that says what differs and what to do instead.
The notes are the advice that the operator reads.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gale.errors import ConfigError
from gale.importers.haproxy import read_haproxy
from gale.importers.haproxy_files import JoinedFiles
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
_NGINX = (
    r"^[^\S\n]*((stream|http|events|server|upstream\s+\S+)\s*\{(?![{%])"
    r"|(worker_processes|load_module|include|listen|server|proxy_pass)\s[^#!;\n]*;)"
)


@dataclass(frozen=True, slots=True)
class ImportContext:
    """An ImportContext supplies what a file can refer to: variables, keepalived's config ID, and included files."""

    environment: Mapping[str, str]
    config_id: str
    included: ReadIncluded


class InputFile(NamedTuple):
    """An InputFile is a file's name for messages, its content, and its format, which is one of KINDS."""

    name: str
    text: str
    kind: str


def recognise(file: str, text: str) -> str:
    """Return the format of a file, judging by the first line that is typical of one. Raises ConfigError."""
    matches = [
        (match.start(), kind)
        for kind, signature in {"": _NGINX, **_SIGNATURES}.items()
        if (match := re.search(signature, text, re.MULTILINE))
    ]
    if not matches:
        raise ConfigError(
            f"{file}: it is not a haproxy.cfg, a keepalived.conf or the output of ipvsadm -S -n:"
            " name its format with --from"
        )
    if not (kind := min(matches)[1]):
        raise ConfigError(f"{file}: nginx's files cannot be imported: write the services by hand (docs/SERVICES.md)")
    return kind


def read(files: Sequence[InputFile], context: ImportContext) -> list[Imported]:
    """Read each file with the reader for its format. All files of HAProxy together are one configuration."""
    joined = [(file.name, file.text) for file in files if file.kind == "haproxy"]
    imported = []
    for name, text, kind in files:
        if kind == "keepalived":
            imported.append(read_keepalived(name, text, context.included, context.config_id))
        elif kind == "ipvsadm":
            imported.append(read_ipvsadm(name, text))
        elif joined:
            imported.append(read_haproxy(JoinedFiles(joined), context.environment, context.included))
            joined = []
    return imported
