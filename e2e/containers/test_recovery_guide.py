"""Types RECOVERY.md under traffic, on booted containers with the Debian package."""

import re

import pytest

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]


def replace(machine) -> None:
    """Boot a new machine with the same name and address, on which only the package is installed."""
    machine.make()
    machine.boot()


def test_working_alone_until_the_others_return(cluster) -> None:
    survivor, *absent = cluster.load_balancers
    cluster.move_address_to(survivor)
    survivor.run("gale-ctl cluster transfer 192.168.1.2")  # Then no other machine has entries that it would save.
    with cluster.following("Working alone for a while", keeps_connections=False) as page:
        with cluster.outage():
            for machine in absent:
                machine.cut()
        with cluster.open_connections():
            assert "recover --temporary" in survivor.run("! gale-ctl cluster remove 192.168.1.4")
            assert "member again by itself" in cluster.type(survivor, page.blocks[0])
            for machine in absent:
                machine.boot()
            cluster.await_health()


def test_replacing_a_dead_holder(cluster) -> None:
    survivor, _, dead = cluster.load_balancers
    cluster.move_address_to(dead)
    with cluster.following("Replacing a dead load balancer") as page:
        remove, join = page.blocks
        with cluster.outage():
            dead.cut()
        status = cluster.type(survivor, "gale-ctl status || true")
        assert "lb-2" in status
        survivor.run("test -s " + re.search(r"/usr/\S+/RECOVERY\.md(\.gz)?", status)[0])
        assert "still has the authority's key" in cluster.type(survivor, remove)
        replace(dead)
        cluster.type(dead, join)
        assert "not ready" not in cluster.type(dead, "gale-ctl status || true")


def test_recovering_after_the_holder_and_another_machine_are_lost(cluster) -> None:
    survivor, *lost = cluster.load_balancers
    cluster.move_address_to(lost[0])
    with cluster.following("The majority is lost", keeps_connections=False) as page:
        recover, token, join = page.blocks
        with cluster.outage():
            for machine in lost:
                machine.cut()
        with cluster.open_connections():
            assert "gale-ctl cluster recover" in survivor.run("! gale-ctl cluster remove 192.168.1.4")
            assert "still have the authority's key" in cluster.type(survivor, recover)
            cluster.type(survivor, token)
            for machine in lost:
                replace(machine)
                cluster.type(machine, join)


def test_rebuilding_needs_no_command_on_the_servers(cluster) -> None:
    saved = cluster.save()
    with cluster.following("All load balancers are lost", keeps_connections=False):
        with cluster.outage():
            for machine in cluster.load_balancers:
                machine.cut()
            for machine in cluster.load_balancers:
                replace(machine)
            join = cluster.rebuild(saved)
        for machine in cluster.load_balancers[1:]:
            cluster.type(machine, join)


def test_setting_a_log_aside_among_three_and_in_a_pair(cluster) -> None:
    survivor, damaged, third = cluster.load_balancers
    cluster.move_address_to(damaged)
    with cluster.following("Setting a log aside") as page:
        set_aside, recover = page.blocks
        cluster.type(damaged, set_aside)
        cluster.await_health()
        assert "gale-ctl cluster remove 192.168.1.4" in third.run("gale-ctl cluster reset --yes")
        third.run("rm -r /var/lib/gale-old")
        survivor.run("gale-ctl cluster remove 192.168.1.4")
        assert "has no quorum without this one" in damaged.run("gale-ctl cluster reset --dry-run")
        cluster.move_address_to(damaged)
        cluster.type(damaged, set_aside)
        assert "votes again" in cluster.type(survivor, recover)
        cluster.add(third)


def test_starting_over_keeps_services_and_bans(cluster) -> None:
    first = cluster.load_balancers[0]
    first.run("gale-ctl client ban 203.0.113.9")
    with cluster.following("Starting over", keeps_connections=False):
        cluster.start_over()
    assert "203.0.113.9" in first.run("gale-ctl client list")
