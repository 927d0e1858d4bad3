"""Defines gale-kubernetes, the controller that implements Kubernetes Services of type LoadBalancer."""

import asyncio
import signal
from contextlib import aclosing, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import click

import gale
from gale.cli.errors import OneLineCommand, debug_option, one_line_errors
from gale.cli.log_options import log_format_option
from gale.errors import ConfigError, HostError, RefusedError, RemoteError
from gale.kubernetes.config import PROGRAM, KubernetesConfig, load_kubernetes
from gale.rpc.client import Server, operator_link
from gale.runtime.log import Refusals, configure
from gale.web.kubernetes_site import KubernetesSite
from gale.web.server import create_listeners, resolve_web_addresses, start_listeners

if TYPE_CHECKING:
    from gale.kubernetes.api_server import KubeApi


@click.command(PROGRAM, cls=OneLineCommand, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    required=True,
    help="Configuration file, such as /etc/gale/kubernetes.toml.",
)
@click.option("--check", is_flag=True, help="Check the configuration, the kubeconfig and its permissions, then exit.")
@log_format_option
@debug_option
@click.version_option(gale.__version__, prog_name=PROGRAM)
@one_line_errors(PROGRAM)
def main(config: Path, check: bool, log_format: str, debug: bool) -> None:
    """Provide load balancing for Kubernetes Services of type LoadBalancer.

    Run this controller on every load balancer, next to gale-lb. It watches the Kubernetes API and creates a gale
    service for each Service. Those services keep working when gale-kubernetes stops.

    \b
    Exit codes:
      0  gale-kubernetes finished, or was asked to stop.
      1  Something is missing on this machine, or the API server refused.
      2  The configuration or an option is wrong.
      3  The API server did not answer during --check.
    """
    if not find_spec("lightkube"):
        how = (
            "install the Debian package gale-kubernetes, or the Python extra gale[kubernetes],"
            " or in a clone run: sudo scripts/install --kubernetes"
        )
        raise HostError(f"the library lightkube is missing: {how}")
    settings = load_kubernetes(config)
    if check:
        if warning := asyncio.run(_check(settings)):
            click.echo(f"warning: {warning}; until then, no other instance can take over from the leader's", err=True)
        click.echo(f"{config}: valid; the API server answers, and grants {'the basic' if warning else 'all'} rights")
        return
    configure("debug" if debug else "info", log_format)
    asyncio.run(_run(settings))


async def _check(config: KubernetesConfig) -> str:
    """Check access to the API servers. Return a warning if optional permissions are missing. Raises GaleError."""
    from gale.kubernetes.api_server import LEASE_RIGHTS, LEASES, RIGHTS, KubeApi

    warning = ""
    for server in config.servers or ("",):
        async with aclosing(await KubeApi.open(config.kubeconfig, server)) as api:
            if lacking := await api.missing_permissions(RIGHTS):
                raise RefusedError(lacking)
            warning = await api.missing_permissions(LEASE_RIGHTS, LEASES)
            if server in config.servers[:1] or not server:
                await _require_own_name(config, api)
    return warning


async def _require_own_name(config: KubernetesConfig, api: "KubeApi") -> None:
    """Raise ConfigError if the local gale-lb has another Kubernetes cluster's services under this cluster's name."""
    from gale.kubernetes.identity import describe_name_conflict, entries_belong_to_cluster
    from gale.kubernetes.owner import ConfigOwner
    from gale.kubernetes.translate import ServiceLedger

    async with operator_link(Server(f"unix:{config.socket}", user=PROGRAM)) as link:
        ledger = ServiceLedger()
        owner = ConfigOwner(config, link, ledger)
        with suppress(RemoteError):
            await owner.refresh()
    if owner.ranges:
        await api.list_all()
        if not entries_belong_to_cluster(config, api.objects, ledger, owner.mark, owner.ranges):
            raise ConfigError(describe_name_conflict(config))


async def _run(config: KubernetesConfig) -> None:
    """Run the controller and its HTTP listeners until SIGTERM or SIGINT arrives, or the controller fails."""
    from gale.kubernetes.kubeconfig import Kubeconfig
    from gale.kubernetes.loop import KubernetesLoop

    # An invalid kubeconfig is fatal at the start. Later it is only reported as a problem.
    Kubeconfig(config.kubeconfig, config.servers[0] if config.servers else "")
    site = KubernetesSite()
    web = config.web
    listeners = list(
        create_listeners(resolve_web_addresses(web.address, ""), web.port, Refusals("web connection refused"), None)
    )
    start_listeners(listeners, site.answer, web.names)
    async with operator_link(Server(f"unix:{config.socket}", user=PROGRAM)) as link:
        work = asyncio.create_task(KubernetesLoop(config, link, site).run())
        stop = asyncio.Event()
        work.add_done_callback(lambda _: stop.set())
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        await stop.wait()
        if work.cancelled():  # An exit code of 0 would keep systemd from restarting it.
            raise HostError("the control loop ended unexpectedly: please report this as a bug in gale")
        work.cancel()
        with suppress(asyncio.CancelledError):
            await work


if __name__ == "__main__":
    main()
