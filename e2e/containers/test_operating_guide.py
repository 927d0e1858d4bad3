"""Types OPERATING.md under traffic, on booted containers with the Debian package."""

import re

import pytest

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]


def test_looking_at_the_cluster(cluster) -> None:
    with cluster.following("Looking at the cluster") as page:
        assert "3 healthy" in cluster.type(cluster.load_balancers[1], page.blocks[0])


def test_taking_a_node_out_of_service(cluster) -> None:
    first = cluster.load_balancers[0]
    with cluster.following("Taking a node out of service", keeps_connections=False) as page:
        drain, undrain, ban = page.blocks
        assert "all flows have ended" in cluster.type(first, drain)
        assert cluster.answering() == {"web-1", "web-2"}
        cluster.type(first, undrain)
        cluster.await_health()
        with cluster.outage():  # A ban ends the requests that are under way.
            cluster.type(first, ban)


def test_restarting_a_node(cluster) -> None:
    with cluster.following("Restarting nodes", keeps_connections=False) as page:
        for block in page.blocks:
            cluster.type(cluster.agent, block)
            cluster.await_health()


def test_restarting_and_detaching_holders(cluster) -> None:
    first = cluster.load_balancers[0]
    with cluster.following("Restarting load balancers") as page:
        for machine in cluster.load_balancers:
            cluster.move_address_to(machine)
            cluster.type(machine, page.quotes("sudo systemctl restart gale-lb"))
            cluster.await_health()
        cluster.move_address_to(first)
        cluster.type(first, page.blocks[0])
        assert not first.run("find /sys/fs/bpf -path '*gale*' -type f")
        first.run("systemctl start gale-lb")


def test_rebooting_a_holder_that_leads(cluster) -> None:
    first = cluster.load_balancers[0]
    cluster.move_address_to(first)
    first.run("gale-ctl cluster transfer 192.168.1.2")

    with cluster.following("Rebooting") as page:
        drain, undrain = page.blocks
        cluster.type(first, drain)
        cluster.type(first, page.quotes("sudo gale-ctl cluster transfer"))
        first.off()
        first.boot()
        first.await_output("gale-ctl status", r"lb-0 +\S+ +drained")
        cluster.type(first, undrain)
        cluster.move_address_to(first)


def test_making_and_restoring_a_backup_and_undoing_that(cluster) -> None:
    second = cluster.load_balancers[1]
    with cluster.following("Making a backup"):
        (second.root / "root/gale.backup").write_bytes(cluster.save()["root/gale.backup"])
    second.run("gale-ctl client ban 203.0.113.9")
    with cluster.following("Restoring a backup") as page:
        before = re.search(r"/var/lib/gale/before-restore-\S+backup", cluster.type(second, page.blocks[0]))[0]
        assert "203.0.113.9" not in second.run("gale-ctl client list")
        cluster.type(second, page.blocks[0].replace("/root/gale.backup", before))
        assert "203.0.113.9" in second.run("gale-ctl client list")
