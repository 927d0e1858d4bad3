"""gale-ctl: query and manage a cluster."""

import click
from click.shell_completion import get_completion_class

import gale
from gale.cli.arguments import MainGroup
from gale.cli.lazy import LazyCommand, LazyGroup

COMPLETED_BY = "_GALE_CTL_COMPLETE"

CLUSTER = {
    "status": LazyCommand("ctl_cluster:status", "Show the leader, the followers and the state of every node."),
    "transfer": LazyCommand("ctl_commands:transfer", "Make another load balancer the leader."),
    "drain": LazyCommand("ctl_address:drain", "Move a load balancer's floating addresses to the others."),
    "undrain": LazyCommand("ctl_address:undrain", "Let a drained load balancer hold floating addresses again."),
}
NODE = {
    "list": LazyCommand("ctl_cluster:node_list", "List the nodes with their phase, checks and fails."),
    "show": LazyCommand("ctl_show:node_show", "Show a node's details."),
    "drain": LazyCommand("ctl_commands:drain", "Send a node no new flows."),
    "undrain": LazyCommand("ctl_commands:undrain", "Send a drained node new flows again."),
    "ban": LazyCommand("ctl_commands:ban", "Send a node nothing for some time."),
    "unban": LazyCommand("ctl_commands:unban", "End a ban."),
    "weight": LazyCommand("ctl_commands:weight", "Set a node's share of new flows."),
    "remove": LazyCommand("ctl_member:node_remove", "Remove a node that is gone for good."),
    "invite": LazyCommand("ctl_wireguard:invite", "Let a machine join gale's WireGuard network as a node."),
    "expel": LazyCommand("ctl_wireguard:expel", "Remove a node from gale's WireGuard network."),
    "rekey": LazyCommand("ctl_wireguard:rekey", "Make a node change its WireGuard key."),
}
COMMANDS = {
    "address": LazyCommand("ctl_address:address", "Show and move floating addresses."),
    "apply": LazyCommand("ctl_apply:apply", "Make an owner's services those of a file."),
    "backup": LazyCommand("ctl_backup:backup", "Save the cluster's state in a file."),
    "client": LazyCommand("ctl_client:client", "Ban clients from all services, and list the bans."),
    "config": LazyCommand("ctl_config:config", "Show, compare, check and export configurations, and undo changes."),
    "counters": LazyCommand("ctl_dataplane:counters", "Count packets by verdict, and traffic by service and node."),
    "dataplane": LazyCommand("ctl_dataplane:dataplane", "Verify the BPF maps in the kernel."),
    "events": LazyCommand("ctl_events:events", "Show state changes and operator commands."),
    "explain": LazyCommand("ctl_dataplane:explain", "Show what the load balancers would do with a packet."),
    "flows": LazyCommand("ctl_flows:flows", "List, count and kill clients' flows."),
    "import": LazyCommand("ctl_import:import_", "Print an lb.toml for the services of a haproxy.cfg"),
    "member": LazyCommand("ctl_member:member", "Add, remove and drain single members of a service."),
    "restore": LazyCommand("ctl_backup:restore", "Replace the cluster's state by that of a backup."),
    "service": LazyCommand("ctl_show:service", "Show, set, change and remove services."),
    "status": CLUSTER["status"],
    "support-bundle": LazyCommand("ctl_bundle:support_bundle", "Collect diagnostics in a file."),
    "tls": LazyCommand("ctl_tls:tls", "Create and inspect certificates."),
    "top": LazyCommand("ctl_top:top", "Watch the cluster and its traffic."),
    "wireguard": LazyCommand("ctl_wireguard:wireguard", "Show the tunnels of gale's WireGuard network, and make keys."),
}


@click.group(cls=MainGroup, lazy=COMMANDS, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(gale.__version__, prog_name="gale-ctl")
def main() -> None:
    """Query and manage a gale cluster.

    Any load balancer answers for the whole cluster, even without a quorum, and accepts every command. Options such
    as --server may stand before or after the command.

    Exit codes: 0 success; 1 unhealthy, or the command was refused; 2 wrong usage; 3 no answer."""


@main.group(cls=LazyGroup, lazy=CLUSTER)
def cluster() -> None:
    """Show the cluster's state, change its leader, or drain a load balancer."""


@main.group(cls=LazyGroup, lazy=NODE)
def node() -> None:
    """Show and manage nodes."""


@main.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a completion script for a shell.

    \b
    bash  eval "$(gale-ctl completion bash)"      in ~/.bashrc
    zsh   eval "$(gale-ctl completion zsh)"       in ~/.zshrc
    fish  gale-ctl completion fish | source       in ~/.config/fish/config.fish
    """
    kind = get_completion_class(shell)
    if kind is None:
        raise click.UsageError(f"{shell} is not known to this version of click")
    click.echo(kind(main, {}, "gale-ctl", COMPLETED_BY).source())


if __name__ == "__main__":
    main(prog_name="gale-ctl", complete_var=COMPLETED_BY)
