"""Defines gale-ctl, the program that queries and manages a cluster. Its commands are in `subcommands/`."""

import click
from click.shell_completion import get_completion_class

import gale
from gale.cli.arguments import MainGroup
from gale.cli.lazy import LazyCommand, LazyGroup

COMPLETED_BY = "_GALE_CTL_COMPLETE"

CLUSTER = {
    "init": LazyCommand("cluster_init:init", "Make this machine the first load balancer of a new cluster."),
    "join": LazyCommand("joining:join", "Add this machine to a cluster as a load balancer."),
    "reset": LazyCommand("cluster_reset:reset", "Take gale off this machine."),
    "token": LazyCommand("tokens:token", "Create, list and revoke the tokens with which machines join."),
    "status": LazyCommand("status:status", "Show whether clients are served, and what is wrong."),
    "transfer": LazyCommand("node:transfer", "Make another load balancer the Raft leader."),
    "drain": LazyCommand("address:drain", "Move a load balancer's floating addresses to the others."),
    "undrain": LazyCommand("address:undrain", "Let a drained load balancer hold floating addresses again."),
    "remove": LazyCommand(
        "cluster_remove:remove", "Take a load balancer out of the cluster, and revoke its certificate."
    ),
    "admit": LazyCommand("cluster_admit:admit", "Accept the new key of a reinstalled load balancer."),
    "recover": LazyCommand("cluster_recover:recover", "Let this load balancer continue after the majority is lost."),
}
NODE = {
    "list": LazyCommand("status:node_list", "List the nodes and their health."),
    "show": LazyCommand("show:node_show", "Show a node in detail."),
    "drain": LazyCommand("node:drain", "Stop sending new flows to a node."),
    "undrain": LazyCommand("node:undrain", "Send new flows to a drained node again."),
    "ban": LazyCommand("node:ban", "Take a node out of all services at once."),
    "unban": LazyCommand("node:unban", "Lift a node's ban."),
    "weight": LazyCommand("node:weight", "Set a node's weight, its relative share of new flows."),
    "remove": LazyCommand("member:node_remove", "Remove a node that is gone for good."),
    "admit": LazyCommand("node:admit", "Let a waiting, replaced or removed agent use a node's name."),
    "join": LazyCommand("node_join:node_join", "Add this machine to a cluster as a node that runs gale-node."),
    "invite": LazyCommand("wireguard:invite", "Invite a machine to join gale's WireGuard network as a node."),
    "expel": LazyCommand("wireguard:expel", "Remove a node from gale's WireGuard network."),
    "rekey": LazyCommand("wireguard:rekey", "Make a node change its WireGuard key."),
}
COMMANDS = {
    "address": LazyCommand("address:address", "Show and move floating addresses (VIPs)."),
    "apply": LazyCommand("config_changes:apply", "Replace an owner's services with those in a file."),
    "backup": LazyCommand("backup:backup", "Save the cluster's state in a file."),
    "capture": LazyCommand("capture:capture", "Show packets before and after gale, with their verdicts."),
    "client": LazyCommand("client:client", "Rank clients by traffic, ban them, and list the bans."),
    "config": LazyCommand("config:config", "Inspect the configuration, and undo changes to it."),
    "counters": LazyCommand("dataplane:counters", "Show packet counts by verdict, and traffic by service and node."),
    "dataplane": LazyCommand("dataplane:dataplane", "Verify the BPF maps and programs in the kernel."),
    "events": LazyCommand("events:events", "Show recent state changes and operator commands."),
    "explain": LazyCommand("dataplane:explain", "Show what the load balancers would do with a packet."),
    "flows": LazyCommand("flows:flows", "List, count and kill flows, and see why they were reset."),
    "import": LazyCommand("import_config:import_", "Convert an HAProxy, keepalived or IPVS configuration to lb.toml."),
    "member": LazyCommand("member:member", "Add, remove and drain the members (backends) of a service."),
    "restore": LazyCommand("backup:restore", "Restore the cluster's state from a backup."),
    "service": LazyCommand("show:service", "Show, add, change and remove services."),
    "status": CLUSTER["status"],
    "support-bundle": LazyCommand("support_bundle:support_bundle", "Collect diagnostics in a file, for a bug report."),
    "tls": LazyCommand("tls:tls", "Create, inspect and revoke certificates."),
    "top": LazyCommand("top:top", "Show a live view of the cluster and its traffic."),
    "wireguard": LazyCommand("wireguard:wireguard", "Show the tunnels of gale's WireGuard network, and create keys."),
}


@click.group(cls=MainGroup, lazy=COMMANDS, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(gale.__version__, prog_name="gale-ctl")
def main() -> None:
    """Query and manage a gale cluster.

    gale-ctl connects to one load balancer, which answers for the whole cluster. On a load balancer it needs no options.
    From another machine, give --server, and also --ca, --cert and --key if the cluster uses TLS. These options, and
    --timeout, -o and --debug, may come before or after the command.

    Queries work without a quorum. Changes need one, except for `flows kill`, and return once they are committed.
    Repeating a change that is already in effect is not an error. On a terminal, gale-ctl asks before a change that may
    do harm, and afterwards prints the command that undoes it.

    For scripts, use -o json or -o yaml. An error is one line on standard error, which in these formats is a JSON object
    with the fields `error` and `code`. Set NO_COLOR to turn colours off.

    \b
    Exit codes:
      0  The command succeeded.
      1  The command was refused, or it found something unhealthy.
      2  The command line or an input file is wrong.
      3  The load balancer did not answer.

    \b
    Examples:
      gale-ctl status
      gale-ctl --server 192.168.1.2 node list -o json
      gale-ctl node drain --help
    """


@main.group(cls=LazyGroup, lazy=CLUSTER)
def cluster() -> None:
    """Create a cluster, show its status, and add, drain or remove load balancers."""


@main.group(cls=LazyGroup, lazy=NODE)
def node() -> None:
    """Show and manage nodes, the backend servers."""


@main.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a shell script that completes commands, options and names.

    \b
    Add the line for your shell to its start-up file:
      ~/.bashrc:                   eval "$(gale-ctl completion bash)"
      ~/.zshrc:                    eval "$(gale-ctl completion zsh)"
      ~/.config/fish/config.fish:  gale-ctl completion fish | source
    """
    kind = get_completion_class(shell)
    if kind is None:
        raise click.UsageError(f"{shell} is not known to this version of click")
    click.echo(kind(main, {}, "gale-ctl", COMPLETED_BY).source())


if __name__ == "__main__":
    main(prog_name="gale-ctl", complete_var=COMPLETED_BY)
