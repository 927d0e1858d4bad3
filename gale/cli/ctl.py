"""gale-ctl: query and manage a cluster."""

import click
from click.shell_completion import get_completion_class

import gale
from gale.cli.arguments import MainGroup
from gale.cli.lazy import LazyCommand, LazyGroup

COMPLETED_BY = "_GALE_CTL_COMPLETE"

CLUSTER = {
    "status": LazyCommand(
        "gale.cli.subcommands.status:status", "Show the leader, the followers and the state of every node."
    ),
    "transfer": LazyCommand("gale.cli.subcommands.node:transfer", "Make another load balancer the leader."),
    "drain": LazyCommand(
        "gale.cli.subcommands.address:drain", "Move a load balancer's floating addresses to the others."
    ),
    "undrain": LazyCommand(
        "gale.cli.subcommands.address:undrain", "Let a drained load balancer hold floating addresses again."
    ),
}
NODE = {
    "list": LazyCommand("gale.cli.subcommands.status:node_list", "List the nodes with their phase, checks and fails."),
    "show": LazyCommand("gale.cli.subcommands.show:node_show", "Show a node's details."),
    "drain": LazyCommand("gale.cli.subcommands.node:drain", "Send a node no new flows."),
    "undrain": LazyCommand("gale.cli.subcommands.node:undrain", "Send a drained node new flows again."),
    "ban": LazyCommand("gale.cli.subcommands.node:ban", "Send a node nothing for some time."),
    "unban": LazyCommand("gale.cli.subcommands.node:unban", "End a ban."),
    "weight": LazyCommand("gale.cli.subcommands.node:weight", "Set a node's share of new flows."),
    "remove": LazyCommand("gale.cli.subcommands.member:node_remove", "Remove a node that is gone for good."),
    "invite": LazyCommand(
        "gale.cli.subcommands.wireguard:invite", "Let a machine join gale's WireGuard network as a node."
    ),
    "expel": LazyCommand("gale.cli.subcommands.wireguard:expel", "Remove a node from gale's WireGuard network."),
    "rekey": LazyCommand("gale.cli.subcommands.wireguard:rekey", "Make a node change its WireGuard key."),
}
COMMANDS = {
    "address": LazyCommand("gale.cli.subcommands.address:address", "Show and move floating addresses."),
    "apply": LazyCommand("gale.cli.subcommands.config_changes:apply", "Make an owner's services those of a file."),
    "backup": LazyCommand("gale.cli.subcommands.backup:backup", "Save the cluster's state in a file."),
    "client": LazyCommand("gale.cli.subcommands.client:client", "Ban clients from all services, and list the bans."),
    "config": LazyCommand(
        "gale.cli.subcommands.config:config", "Show, compare, check and export configurations, and undo changes."
    ),
    "counters": LazyCommand(
        "gale.cli.subcommands.dataplane:counters", "Count packets by verdict, and traffic by service and node."
    ),
    "dataplane": LazyCommand("gale.cli.subcommands.dataplane:dataplane", "Verify the BPF maps in the kernel."),
    "events": LazyCommand("gale.cli.subcommands.events:events", "Show state changes and operator commands."),
    "explain": LazyCommand(
        "gale.cli.subcommands.dataplane:explain", "Show what the load balancers would do with a packet."
    ),
    "flows": LazyCommand("gale.cli.subcommands.flows:flows", "List, count and kill clients' flows."),
    "import": LazyCommand(
        "gale.cli.subcommands.import_config:import_", "Print an lb.toml for the services of a haproxy.cfg"
    ),
    "member": LazyCommand("gale.cli.subcommands.member:member", "Add, remove and drain single members of a service."),
    "restore": LazyCommand("gale.cli.subcommands.backup:restore", "Replace the cluster's state by that of a backup."),
    "service": LazyCommand("gale.cli.subcommands.show:service", "Show, set, change and remove services."),
    "status": CLUSTER["status"],
    "support-bundle": LazyCommand(
        "gale.cli.subcommands.support_bundle:support_bundle", "Collect diagnostics in a file."
    ),
    "tls": LazyCommand("gale.cli.subcommands.tls:tls", "Create and inspect certificates."),
    "top": LazyCommand("gale.cli.subcommands.top:top", "Watch the cluster and its traffic."),
    "wireguard": LazyCommand(
        "gale.cli.subcommands.wireguard:wireguard", "Show the tunnels of gale's WireGuard network, and make keys."
    ),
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
