"""Types UPGRADING.md under traffic, on a cluster that the previous release's Debian package has created."""

import subprocess
from functools import partial
from pathlib import Path

import pytest

import gale
from e2e.containers.base import SUITES
from e2e.containers.procedures import Procedure
from e2e.containers.tutorial_cluster import tutorial_cluster
from tests.support.released import PREVIOUS
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400), pytest.mark.parametrize("suite", SUITES, indirect=True)]


def version_of(machine) -> str:
    return machine.run("gale-ctl --version").split()[-1]


def not_upgraded(cluster, machine, status_command: str) -> str | None:
    status = cluster.type(machine, f"{status_command} || true")
    is_new = any(cluster.ip(machine) in line and gale.__version__ in line for line in status.splitlines())
    return None if is_new and "not ready" not in status else status


def upgrade(cluster, package: Path) -> None:
    with cluster.following("Upgrading gale", keeps_connections=False) as page:
        check, install, agent = page.blocks
        cluster.deliver(package, first := cluster.load_balancers[0])
        assert "a token admits only one load balancer" in cluster.type(first, check)
        with cluster.open_connections():
            leader = cluster.leader()
            for machine in sorted(cluster.load_balancers, key=lambda machine: machine is leader):
                if machine is cluster.leader():
                    cluster.type(machine, page.quotes("sudo gale-ctl cluster transfer"))
                cluster.deliver(package, machine)
                assert "to start a cluster" not in cluster.type(machine, install)
                status_command = page.quotes("sudo gale-ctl status --details")
                until(partial(not_upgraded, cluster, machine, status_command), STARTS_WITHIN_S)
        cluster.deliver(package, cluster.agent)
        cluster.type(cluster.agent, agent)


def downgrade(cluster, package: Path, saved: dict[str, bytes]) -> None:
    with cluster.following("Downgrades", keeps_connections=False) as page:
        export, install = page.blocks
        assert 'name = "web"' in cluster.type(cluster.load_balancers[0], f"{export}cat exported.toml")
        with cluster.outage():
            for machine in cluster.load_balancers:
                cluster.deliver(package, machine)
                cluster.type(machine, install)
            join = cluster.rebuild(saved)
        for machine in cluster.load_balancers[1:]:
            cluster.type(machine, join)
        cluster.deliver(package, cluster.agent)
        agent = Procedure.named("Upgrading gale").blocks[-1]
        cluster.type(cluster.agent, agent.replace("--yes", f"--yes {page.quotes('--allow-downgrades')}"))
        for machine in cluster.load_balancers:
            cluster.type(machine, page.quotes("sudo rm -r /var/lib/gale-old"))


def test_an_upgrade_harms_no_client_and_can_be_undone(suite, package, released_package, tmp_path) -> None:
    with tutorial_cluster(suite, released_package, tmp_path) as cluster:
        machines = (*cluster.load_balancers, cluster.agent)
        saved = cluster.save()
        upgrade(cluster, package)
        assert set(map(version_of, machines)) == {gale.__version__}
        downgrade(cluster, released_package, saved)
        assert set(map(version_of, machines)) == {PREVIOUS}


def test_the_package_has_its_version_and_keeps_the_paths_of_the_release(package: Path, released_package: Path) -> None:
    def paths(file: Path) -> set[str]:
        """Return the paths in a package, except those of Python modules, which may change."""
        lines = subprocess.check_output(["dpkg-deb", "--contents", file], text=True).splitlines()
        return {line.split()[5] for line in lines if "/site-packages/" not in line}

    version = subprocess.check_output(["dpkg-deb", "--field", package, "Version"], text=True)
    assert version.strip().partition("+")[0] == gale.__version__
    assert paths(released_package) - paths(package) == set()
