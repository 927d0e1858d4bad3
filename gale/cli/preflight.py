"""Collects and prints the warnings of --check, about a configuration that is valid but may not work on this machine.

An obstacle keeps the daemon from starting or working. A caution is something that works, but may surprise.
"""

import os
import pwd
import shutil
import socket
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from os import geteuid
from pathlib import Path

import click

from gale.config import LbConfig, NodeConfig, TlsFiles
from gale.core.host_port import host_of
from gale.core.redaction import program_of
from gale.errors import GaleError

USER = "gale"
UNIT_FOLDERS = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")
STATE_DIRECTORY = Path("/var/lib/gale")
HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""The systemd units cannot see these directories, because of ProtectHome and PrivateTmp."""


def check_summary(file: Path, obstacles: Sequence[str]) -> str:
    """Return the start of the first line of --check. It says just "valid" only if this machine has no obstacles."""
    but = "will not work on this machine (see the warnings), although the file itself is " if obstacles else ""
    return f"{file}: {but}valid"


def warning_lines(obstacles: Iterable[str], cautions: Iterable[str] = ()) -> Iterator[str]:
    yield from (f"warning: on this machine it will not work: {obstacle}" for obstacle in obstacles)
    yield from (f"warning: {caution}" for caution in cautions)


def print_warnings(obstacles: Iterable[str], cautions: Iterable[str] = ()) -> None:
    """Print obstacles and cautions. They are not errors, because the file may be meant for another machine."""
    for line in warning_lines(obstacles, cautions):
        click.echo(line, err=True)


def lb_obstacles(config: LbConfig) -> Iterator[str]:
    """Yield a line for everything on this machine that would keep gale-lb from working."""
    user = _user_of("gale-lb")
    missing = _missing_interfaces(config)
    yield from missing
    yield from _installation_obstacles(config)
    if not missing and not config.wireguard:
        yield from _address_obstacles(config)
    if config.wireguard:
        from gale.lb.wireguard import LoadBalancerWireGuard

        wireguard = LoadBalancerWireGuard(config.wireguard, config.private_interface, config.state_directory)
        yield from filter(None, [wireguard.tunnel.refusal()])
    yield from _unreadable(config.tls, user)
    local_check, on_move = config.local_check.check, config.address_command
    yield from _unrunnable("local_check.command", [local_check.command] if local_check else [], user)
    yield from _unrunnable("public_interface.address_command", [on_move.gained, on_move.lost], user)
    if user:
        yield from _state_obstacles(config.state_directory, user)
    from gale.lb.machine.findings import survey  # gale-node does not need these modules.

    yield from (line for fails, line in survey(config) if fails)


def lb_cautions(config: LbConfig) -> Iterator[str]:
    """Return a line for everything that works on this machine, but differently from what an operator may expect."""
    from gale.lb.machine.findings import survey

    return (line for fails, line in survey(config) if not fails)


def node_obstacles(config: NodeConfig) -> Iterator[str]:
    """Yield a line for everything on this machine that would keep gale-node from working."""
    user = _user_of("gale-node")
    if config.wireguard:
        from gale.node.wireguard import NodeWireGuard

        yield from filter(None, [NodeWireGuard(config.wireguard).tunnel.refusal()])
    yield from _unreadable(config.tls, user)
    yield from _unrunnable("health.command", [config.probe.command] if config.probe else [], user)


def _unrunnable(key: str, commands: list[tuple[str, ...]], user: str | None) -> Iterator[str]:
    """Yield a line for each program of these commands that is missing, or that the daemon's user may not run."""
    for program in dict.fromkeys(command[0] for command in commands if command):
        path = shutil.which(program)
        if path is None or (user and not _has_permission(user, "-x", path)):
            why = f"user {user} cannot run it" if user else "cannot be run"
            yield f"{key}: {program_of([program])}: {why}"


def _missing_interfaces(config: LbConfig) -> list[str]:
    """Return a line for each configured interface that this machine does not have."""
    present = [name for _, name in socket.if_nameindex()]
    wanted = {
        "private_interface.net_interface_private": config.private_interface,
        "public_interface.net_interface_public": config.public_interface,
    }
    # gale-lb makes a WireGuard interface itself. Without the key, the private interface is the public one.
    if config.wireguard or "net_interface_private" not in config.own_tables.get("private_interface", {}):
        del wanted["private_interface.net_interface_private"]
    return [
        f"{key}: this machine has no interface {name}, it has {', '.join(present)}"
        for key, name in wanted.items()
        if name not in present
    ]


def _installation_obstacles(config: LbConfig) -> Iterator[str]:
    """Yield a line for each library or file that gale-lb needs to start, and that is missing or unusable."""
    from gale.dataplane.programs.builds import why_unavailable
    from gale.net.wireguard_keys import read_key

    yield from filter(None, [why_unavailable()])
    try:
        if config.wireguard:
            read_key(config.wireguard.key_file)
    except GaleError as error:
        yield str(error)
    for path in (config.state_directory, *config.state_directory.parents):
        if os.path.exists(path) and not os.path.isdir(path):
            yield f"state.directory: {path} is not a directory: remove it, or choose another path"
    if config.api_socket and os.path.exists(config.api_socket) and not config.api_socket.is_socket():
        yield f"api.socket: {config.api_socket} is not a socket: use a path that does not exist"


def _address_obstacles(config: LbConfig) -> Iterator[str]:
    """Yield a line for each address that this machine lacks, and for each port that is already in use.

    Ports are not checked while gale-lb runs here, because it holds them itself.
    """
    from gale.dataplane.interface_lock import is_gale_lb_running
    from gale.dataplane.services import listeners, require_unassigned
    from gale.lb.addresses import api_listen_addresses, node_listen_addresses, own_address, own_public_addresses
    from gale.lb.load_balancer import require_free  # loads Raft and gRPC
    from gale.linux.netlink.interfaces import interface_addresses
    from gale.web.server import resolve_web_addresses

    try:
        listeners(config.shared.services, own_public_addresses(config), config.public_interface)
    except GaleError as error:
        yield str(error)
    try:
        require_unassigned(config.shared.floating, config.public_interface, config.private_interface)
    except GaleError as error:
        yield str(error)
    try:
        address = own_address(config, interface_addresses(config.private_interface))
    except GaleError as error:
        yield str(error)
        return
    if is_gale_lb_running():
        return
    ip = host_of(address)
    ports = [
        *(("private_interface.node_port", endpoint) for endpoint in node_listen_addresses(config, ip)),
        *(("private_interface.api_port", endpoint) for endpoint in api_listen_addresses(config, ip)),
        *([("load_balancer_quorum.addresses", address)] if config.quorum else []),
        *(
            ("web.address", f"{endpoint}:{config.file.web.port}")
            for endpoint in resolve_web_addresses(config.file.web.address, ip)
        ),
    ]
    for key, endpoint in ports:
        try:
            require_free([endpoint], key)
        except GaleError as error:
            yield str(error)


def _unreadable(files: TlsFiles | None, user: str) -> Iterator[str]:
    """Yield a line for each TLS file that the unit's user cannot read. The caller has already read them itself."""
    if files is None or not user:
        return
    for key, path in (("ca", files.ca), ("cert", files.cert), ("key", files.key)):
        if not path.is_absolute():
            yield f"tls.{key}: {path}: the systemd unit looks for a relative path below /: write an absolute path"
        elif _is_hidden(path):
            yield f"tls.{key}: {path}: the unit does not see this folder: use /etc/gale/tls"
        elif not _has_permission(user, "-r", path):
            remedy = f"chown root:{user} {path} && chmod 640 {path}"
            yield f"tls.{key}: {path}: the unit runs as user {user}, who cannot read it: {remedy}"


def _state_obstacles(directory: Path, user: str) -> Iterator[str]:
    """Yield a line if the unit cannot write to the state directory.

    systemd creates the default directory. Any other one must exist, and be listed in the unit's ReadWritePaths.
    """
    if directory == STATE_DIRECTORY:
        if directory.exists() and not _has_permission(user, "-w", directory):
            yield f"state.directory: {directory}: user {user} cannot write there: chown -R {user}:{user} {directory}"
    elif not _has_permission(user, "-w", directory):
        remedy = f"install -d -o {user} -g {user} -m 700 {directory}"
        yield f"state.directory: {directory}: the unit runs as user {user}, who cannot write there: {remedy}"
    elif not any(directory.is_relative_to(path) for path in _writable_for("gale-lb")):
        remedy = f"systemctl edit gale-lb, [Service], ReadWritePaths={directory}"
        yield f"state.directory: {directory}: the unit may not write there: {remedy}"


def _user_of(unit: str) -> str:
    """Return the user that a systemd unit runs as. The result is empty unless the unit is installed and we are root."""
    installed = any(Path(folder, f"{unit}.service").exists() for folder in UNIT_FOLDERS)
    return USER if geteuid() == 0 and installed and _exists(USER) else ""


def _exists(user: str) -> bool:
    try:
        pwd.getpwnam(user)
    except KeyError:
        return False
    return True


def _is_hidden(path: Path) -> bool:
    return any(path.is_relative_to(folder) for folder in HIDDEN)


def _has_permission(user: str, right: str, path: Path | str) -> bool:
    """Run `test` with the flag `right` as the user, so that parent directories and ACLs are taken into account."""
    command = ["test", right, str(path)]
    result = subprocess.run(command, user=user, group=_group_of(user), extra_groups=[], check=False, timeout=10)
    return result.returncode == 0


def _group_of(user: str) -> int:
    return pwd.getpwnam(user).pw_gid


def _writable_for(unit: str) -> Iterable[Path]:
    """Return the paths that a unit may write to in addition to its own directories."""
    command = ["systemctl", "show", "--property=ReadWritePaths", "--value", unit]
    try:
        paths = subprocess.run(command, check=False, capture_output=True, text=True, timeout=10).stdout
    except OSError:
        return []
    return [Path(path.lstrip("-+")) for path in paths.split()]
