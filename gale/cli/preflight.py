"""Finds out why a valid configuration may not work on this machine, for --check and for a start that has failed.

An obstacle keeps the daemon from starting or working. A caution is something that works, but may surprise. Nothing
here decides whether a daemon starts, because many obstacles pass by themselves, such as a link without a carrier.
"""

import os
import pwd
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from os import geteuid
from pathlib import Path
from shlex import quote
from typing import NoReturn

import click

from gale.cli.errors import print_error
from gale.cli.firewall_check import firewalld_warnings
from gale.config import LbConfig, NodeConfig, TlsFiles
from gale.core.text.host_port import host_of
from gale.core.text.redaction import program_of
from gale.errors import GaleError
from gale.installed.installation import has_unit, installation
from gale.installed.manual import with_manual_paths

USER = "gale"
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
        click.echo(with_manual_paths(line), err=True)


def exit_with_obstacles(program: str, error: GaleError, obstacles: Iterable[str], advice: str = "") -> NoReturn:
    """End a failed start with one line for each obstacle, and with the exit code of the error that has stopped it."""
    for obstacle in obstacles:
        print_error(program, obstacle)
    if advice:
        click.echo(advice, err=True)
    sys.exit(error.exit_code)


def lb_obstacles(config: LbConfig, kernel: Iterable[str] = (), with_ports: bool = True) -> Iterator[str]:
    """Yield a line for everything on this machine that would keep gale-lb from working.

    `kernel` has the obstacles from kernel_check.py. A process that holds the ports itself must leave them out.
    """
    yield from dict.fromkeys((*_machine_obstacles(config, with_ports), *kernel))


def _machine_obstacles(config: LbConfig, with_ports: bool) -> Iterator[str]:
    user = _user_of("gale-lb")
    yield from missing_interfaces(config)
    yield from _installation_obstacles(config)
    if not config.wireguard:
        yield from _address_obstacles(config, with_ports)
    if config.wireguard:
        from gale.lb.network.wireguard import LoadBalancerWireGuard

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
    """Yield a line for everything that works on this machine, but differently from what an operator may expect."""
    from gale.cli.upgrade_steps import upgrade_steps
    from gale.lb.machine.findings import opening_cautions, survey

    yield from (line for fails, line in survey(config) if not fails)
    yield from opening_cautions(config)
    yield from firewalld_warnings(config)
    yield from upgrade_steps(config)


def node_obstacles(config: NodeConfig) -> Iterator[str]:
    """Yield a line for everything on this machine that would keep gale-node from working."""
    user = _user_of("gale-node")
    if config.wireguard:
        from gale.node.wireguard import NodeWireGuard

        yield from filter(None, [NodeWireGuard(config.wireguard).tunnel.refusal()])
    else:
        yield from _route_obstacles(config)
    yield from _unreadable(config.tls, user)
    yield from _unrunnable("health.command", [config.probe.command] if config.probe else [], user)
    yield from _unrunnable("node.weight_command", [config.weight_command], user)


def _route_obstacles(config: NodeConfig) -> Iterator[str]:
    """Yield a line if the agent lacks its own address, or a route to any load balancer. Nothing is sent."""
    from gale.core.config.service import is_address
    from gale.node.load_balancers import LoadBalancerList, state_directory

    known = LoadBalancerList(config.load_balancers, state_directory())
    hosts = [host_of(address) for address in (*known.listed, *known.fallbacks)]

    def has_route(ip: str) -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            with suppress(OSError):
                probe.bind((config.address, 0))
            return probe.connect_ex((ip, 1)) == 0

    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((config.address, 0))
        except OSError:
            yield f"node.address: this machine does not have {config.address}: write one of its own addresses"
    if all(map(is_address, hosts)) and not any(map(has_route, hosts)):
        yield (
            f"load_balancer.addresses: there is no route to {' or '.join(hosts)}: list your own load balancers, or join"
            " a cluster with gale-ctl node join LOAD_BALANCER --token TOKEN"
        )


def _unrunnable(key: str, commands: list[tuple[str, ...]], user: str | None) -> Iterator[str]:
    """Yield a line for each program of these commands that is missing, or that the daemon's user may not run."""
    for program in dict.fromkeys(command[0] for command in commands if command):
        path = shutil.which(program)
        if path is None or (user and not _has_permission(user, "-x", path)):
            why = f"user {user} cannot run it" if user else "cannot be run"
            if installation().is_image:
                why += " in the image, which does not see the host's programs: use an executable script in /etc/gale"
            yield f"{key}: {program_of([program])}: {why}"


def missing_interfaces(config: LbConfig) -> list[str]:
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


def _address_obstacles(config: LbConfig, with_ports: bool) -> Iterator[str]:
    """Yield a line for each address that this machine lacks, and for each port that is already in use.

    Ports are not checked while gale-lb runs here, because it holds them itself.
    """
    from gale.dataplane.host.interface_lock import is_gale_lb_running
    from gale.dataplane.listening.services import listeners, require_unassigned
    from gale.lb.api.ports import needed_ports, require_free
    from gale.lb.network.addresses import own_address, own_public_addresses, unlisted_remedy
    from gale.linux.netlink.interfaces import NoInterfaceError, interface_addresses, local_addresses

    def failure_of(require: Callable[[], object]) -> Iterator[str]:
        try:
            require()
        except NoInterfaceError:
            pass  # missing_interfaces reports it with its key.
        except GaleError as error:
            yield str(error)

    shared, public, private = config.shared, config.public_interface, config.private_interface
    yield from failure_of(lambda: listeners(shared.services, own_public_addresses(config), public))
    yield from failure_of(lambda: require_unassigned(shared.floating, public, private))
    address = f"127.0.0.1:{config.raft_port}"  # This still reveals the programs that listen on all addresses.
    try:
        address = own_address(config, interface_addresses(private))
    except NoInterfaceError:
        present = {ip for addresses in local_addresses().values() for ip in addresses}
        if config.quorum and present.isdisjoint(map(host_of, config.quorum)):
            listed = ", ".join(config.quorum)
            yield f"load_balancer_quorum.addresses: none of {listed} is on this machine: {unlisted_remedy(config)}"
    except GaleError as error:
        yield str(error)
    if with_ports and not is_gale_lb_running():
        for key, endpoint in needed_ports(config, address):
            yield from failure_of(partial(require_free, [endpoint], key))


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
            remedy = f"chown root:{user} {quote(str(path))} && chmod 640 {quote(str(path))}"
            yield f"tls.{key}: {path}: the unit runs as user {user}, who cannot read it: {remedy}"


def _state_obstacles(directory: Path, user: str) -> Iterator[str]:
    """Yield a line if the unit cannot write to the state directory.

    systemd creates the default directory. Any other one must exist, and be listed in the unit's ReadWritePaths.
    """
    if directory == STATE_DIRECTORY:
        if directory.exists() and not _has_permission(user, "-w", directory):
            remedy = f"chown -R {user}:{user} {quote(str(directory))}"
            yield f"state.directory: {directory}: user {user} cannot write there: {remedy}"
    elif not _has_permission(user, "-w", directory):
        remedy = f"install -d -o {user} -g {user} -m 700 {quote(str(directory))}"
        yield f"state.directory: {directory}: the unit runs as user {user}, who cannot write there: {remedy}"
    elif not any(directory.is_relative_to(path) for path in _writable_for("gale-lb")):
        remedy = f"systemctl edit gale-lb, [Service], ReadWritePaths={directory}"
        yield f"state.directory: {directory}: the unit may not write there: {remedy}"


def _user_of(unit: str) -> str:
    """Return the user that a systemd unit runs as. The result is empty unless the unit is installed and we are root."""
    return USER if geteuid() == 0 and has_unit(unit) and _exists(USER) else ""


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
