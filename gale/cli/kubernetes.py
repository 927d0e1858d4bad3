"""gale-kubernetes: serve a cluster's Services of type LoadBalancer."""

import asyncio
import signal
from contextlib import aclosing, suppress
from importlib.util import find_spec
from pathlib import Path

import click

import gale
from gale.cli.errors import OneLineCommand, debug_option, one_line_errors
from gale.cli.log_options import log_format_option
from gale.errors import HostError
from gale.kubernetes.config import KubernetesConfig, load_kubernetes
from gale.log import Refusals, configure
from gale.rpc.client import Server, operator_link
from gale.web.kubernetes_site import KubernetesSite
from gale.web.server import doors, open_doors, places

PROGRAM = "gale-kubernetes"


@click.command(PROGRAM, cls=OneLineCommand, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--config", type=click.Path(path_type=Path), required=True, help="E.g. /etc/gale/kubernetes.toml.")
@click.option("--check", is_flag=True, help="Check the configuration, the kubeconfig and its rights, then exit.")
@log_format_option
@debug_option
@click.version_option(gale.__version__, prog_name=PROGRAM)
@one_line_errors(PROGRAM)
def main(config: Path, check: bool, log_format: str, debug: bool) -> None:
    """Serve the Services of type LoadBalancer of a Kubernetes cluster.

    Run it beside each gale-lb. The services stay when it stops.
    """
    if not find_spec("lightkube"):
        how = "install the package gale-kubernetes, or in a clone: sudo scripts/install --kubernetes"
        raise HostError(f"the library lightkube is missing: {how}")
    settings = load_kubernetes(config)
    if check:
        asyncio.run(_check(settings))
        click.echo(f"{config}: valid; the API server answers, and grants all rights")
        return
    configure("debug" if debug else "info", log_format)
    asyncio.run(_run(settings))


async def _check(config: KubernetesConfig) -> None:
    from gale.kubernetes.api_server import KubeApi

    for server in config.servers or ("",):
        async with aclosing(KubeApi(config.kubeconfig, server)) as api:
            await api.require_rights()


async def _run(config: KubernetesConfig) -> None:
    from gale.kubernetes.api_server import KubeApi
    from gale.kubernetes.loop import KubernetesLoop

    await KubeApi(config.kubeconfig).aclose()  # a wrong kubeconfig ends the start; later it is a problem to report
    site, web = KubernetesSite(), config.web
    listeners = list(doors(places(web.address, ""), web.port, Refusals("web connection refused"), None))
    open_doors(listeners, site.answer, web.names)
    async with operator_link(Server(f"unix:{config.socket}", user=PROGRAM)) as link:
        work = asyncio.create_task(KubernetesLoop(config, link, site).run())
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, work.cancel)
        with suppress(asyncio.CancelledError):
            await work


if __name__ == "__main__":
    main()
