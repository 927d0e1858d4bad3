"""Writes the keys, certificates and configuration file of a machine that founds or joins a cluster."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gale.cli.setup.permissions import Use, make_folder, write_file
from gale.config.lb import PrivateInterface
from gale.config.reading import JOIN_PORT
from gale.config.writing import to_toml
from gale.core.text.host_port import host_of, split_host_port
from gale.installed.manual import with_manual_paths
from gale.lb.cluster.founding import FOUNDER, START_BACKUP

ETC = Path("/etc/gale")
KEYS_PAGE = "The manual lists all keys in docs/reference/keys.md"


@dataclass(frozen=True, slots=True)
class MachineFiles:
    """MachineFiles are the paths of one daemon's configuration and certificates. `role` is "lb" or "node"."""

    role: str

    @property
    def config(self) -> Path:
        return ETC / f"{self.role}.toml"

    @property
    def directory(self) -> Path:
        """Return the directory of the certificates. It belongs to the daemon, which renews them."""
        return ETC / "tls" / self.role

    @property
    def ca(self) -> Path:
        return self.directory / "ca.crt"

    @property
    def ca_key(self) -> Path:
        return self.directory / "ca.key"

    @property
    def cert(self) -> Path:
        return self.directory / "machine.crt"

    @property
    def key(self) -> Path:
        return self.directory / "machine.key"

    def write(self, path: Path, content: bytes, *, replace: bool = False) -> None:
        """Write one of the files. One that exists keeps its content unless `replace` is set. Raises HostError."""
        make_folder(ETC, Use.SHARED_FOLDER)
        make_folder(self.directory.parent, Use.SHARED_FOLDER)
        make_folder(self.directory, Use.OWN_FOLDER)
        if path.parent == self.directory:
            use = Use.CERTIFICATE if path.suffix == ".crt" else Use.OWN_SECRET
        else:
            use = Use.SETTINGS if replace else Use.EDITED_SETTINGS
        write_file(path, content, use, replace=replace)


def allow_founding(directory: Path, backup: bytes = b"") -> None:
    """Let the load balancer with this state directory start a new cluster, perhaps from a backup. Raises HostError."""
    make_folder(directory, Use.OWN_FOLDER)
    if backup:
        write_file(directory / START_BACKUP, backup, Use.OWN_SECRET)
    write_file(directory / FOUNDER, b"", Use.OWN_SECRET)


LB, NODE = MachineFiles("lb"), MachineFiles("node")


def lb_toml(
    public: str,
    private: str,
    load_balancers: Sequence[str],
    shared: Mapping[str, Any],
    ports: Mapping[str, int],
    join_port: int = JOIN_PORT,
) -> str:
    """Return the text of lb.toml. `shared` has the tables that all load balancers have in common."""
    defaults = PrivateInterface()
    other_ports = "".join(f"{key} = {port}\n" for key, port in ports.items() if port != getattr(defaults, key, port))
    tables = dict(shared)
    announce = "".join(f"{key} = {json.dumps(value)}\n" for key, value in tables.pop("public_interface", {}).items())
    return f"""\
# gale-ctl has written this file, and will not change it again.
# {with_manual_paths(KEYS_PAGE)}

# Clients arrive here. Add services with gale-ctl service set NAME --port PORT, or as [[service]] below.
# Services that were added on another machine do not appear here. gale-ctl config export prints a file with all of them.
[public_interface]
net_interface_public = {json.dumps(public)}
clients_port = false
{announce}
# Nodes and the other load balancers are reached through this interface.
[private_interface]
net_interface_private = {json.dumps(private)}
{other_ports}
# The cluster keeps the list of load balancers itself. These addresses are only for the first contact.
[load_balancer_quorum]
managed = true
addresses = {_entries(load_balancers, ports.get("load_balancer_port", defaults.load_balancer_port))}

# With the authority's key, gale-lb admits machines that have a token, and renews certificates.
[tls]
ca = "{LB.ca}"
cert = "{LB.cert}"
key = "{LB.key}"
ca_key = "{LB.ca_key}"
{_join_port(join_port)}
# One load balancer at a time answers for a floating address. Clients connect to `public`, and nodes see `source`.
{to_toml(tables)}"""


def node_toml(name: str, load_balancers: Sequence[str], node_port: int, join_port: int) -> str:
    """Return the text of node.toml. `load_balancers` has the "IP:PORT" of their Raft ports."""
    addresses = [f"{host_of(address)}:{node_port}" for address in load_balancers]
    return f"""\
# gale-ctl node join has written this file. If you run it again, it changes only the load balancers' addresses.
# {with_manual_paths(KEYS_PAGE)}

# These addresses are only for the first contact. gale-node learns of other load balancers by itself.
[load_balancer]
addresses = {_entries(addresses, PrivateInterface().node_port)}

[node]
name = {json.dumps(name)}

[tls]
ca = "{NODE.ca}"
cert = "{NODE.cert}"
key = "{NODE.key}"
renew = true
{_join_port(join_port)}
# Say how to check the server on this machine, and run systemctl reload gale-node.
# [health]
# http = "http://127.0.0.1:80/"
"""


def _entries(addresses: Sequence[str], usual_port: int) -> str:
    """Write each "IP:PORT" as an entry of a TOML array, without the port if that is the usual one."""
    entries = []
    for address in addresses:
        ip, port = split_host_port(address)
        entries.append(json.dumps(ip) if port == usual_port else f"{{ ip = {json.dumps(ip)}, port = {port} }}")
    return f"[{', '.join(entries)}]"


def _join_port(port: int) -> str:
    return "" if port == JOIN_PORT else f"join_port = {port}\n"
