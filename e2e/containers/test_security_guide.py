"""Types SECURITY.md under traffic, on booted containers with the Debian package."""

import shutil
from contextlib import contextmanager

import pytest

from e2e.containers.machines import OPERATOR, run_in_network
from e2e.containers.procedures import Procedure
from e2e.containers.tutorial_cluster import ADDRESS
from e2e.containers.web_servers import asked
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]
STRANGER = "203.0.113.7"


def is_served(client: str, port: int = 80) -> bool:
    run_in_network(f"ip address replace {client}/32 dev lo")
    return not asked(f"curl --interface {client} http://{ADDRESS}:{port}/").returncode


def await_service(client: str, port: int = 80, served: bool = True) -> None:
    until(lambda: None if is_served(client, port) == served else f"{client} served: {served}", STARTS_WITHIN_S)


@contextmanager
def added_service(cluster, table: str):
    """Add a service from the guide to lb.toml, with this cluster's servers, and take it out again afterwards."""
    first = cluster.load_balancers[0]
    reload = Procedure.named("Who may connect").quotes("sudo systemctl reload gale-lb")
    before = first.run("cat /etc/gale/lb.toml")
    cluster.append(first, "/etc/gale/lb.toml", table)
    first.run("sed -i 's/10.0.0.5/192.168.1.21:80/; s/10.0.0.6/192.168.1.22:80/' /etc/gale/lb.toml")
    cluster.type(first, reload)
    yield
    first.write("/etc/gale/lb.toml", before)
    cluster.type(first, reload)


def issue_certificate(cluster, name: str, machine, folder: str) -> None:
    """Issue an operator's certificate as the guide says, and move it to a folder of another machine."""
    first = cluster.load_balancers[0]
    cluster.type(first, Procedure.named("Certificates").blocks[0].replace("anna", name))
    for file, transfer in ((f"{name}.crt", shutil.move), (f"{name}.key", shutil.move), ("ca.crt", shutil.copy)):
        transfer(first.root / "etc/gale/tls/lb" / file, machine.root / folder[1:] / file)
        machine.run(f"chown --reference={folder} {folder}/{file}")


def test_access_lists_and_bans(cluster) -> None:
    first = cluster.load_balancers[0]
    with cluster.following("Who may connect") as page:
        table, ban, unban = page.blocks
        with added_service(cluster, table):
            await_service("10.1.0.1", 5432)
            assert not is_served("10.66.0.1", 5432)
            assert not is_served(STRANGER, 5432)
        cluster.type(first, page.quotes("""sudo gale-ctl service change web 'allow=["192.168.1.0/24"]'"""))
        await_service(STRANGER, served=False)
        cluster.type(first, "gale-ctl config undo")
        await_service(STRANGER)
        cluster.type(first, ban)
        await_service(STRANGER, served=False)
        cluster.type(first, unban)
        await_service(STRANGER)


def test_fail2ban_on_a_server_bans_at_the_load_balancers(cluster) -> None:
    server = cluster.machines["web-1"]
    server.connect()
    server.run("touch /var/log/{auth,mail}.log; apt-get update && apt-get install -y --no-install-recommends fail2ban")
    with cluster.following("fail2ban") as page:
        issue_certificate(cluster, "fail2ban", server, "/etc/gale/tls")
        cluster.append(server, "/etc/fail2ban/jail.local", page.blocks[0])
        server.run("systemctl restart fail2ban; until fail2ban-client status postfix; do sleep 1; done", within_s=60)
        server.run(f"fail2ban-client set postfix banip {STRANGER}")
        await_service(STRANGER, served=False)
        server.run("systemctl stop fail2ban")
        await_service(STRANGER)


def test_a_service_with_syn_cookies(cluster) -> None:
    with cluster.following("SYN floods") as page, added_service(cluster, page.blocks[0]):
        await_service(STRANGER, 443)


def test_a_local_user_needs_the_group_and_cannot_read_the_keys(cluster) -> None:
    first = cluster.load_balancers[0]
    first.run("useradd --create-home --shell /bin/bash colleague")
    with cluster.following("Local users") as page:
        cluster.type(first, "! gale-ctl status", "colleague")
        cluster.type(first, page.quotes("sudo adduser USER gale").replace("USER", "colleague"))
        cluster.type(first, "gale-ctl node undrain web-3; ! cat /etc/gale/tls/lb/ca.key", "colleague")


def test_a_revoked_token_admits_nobody(cluster) -> None:
    first = cluster.load_balancers[0]
    with cluster.following("Tokens") as page:
        cluster.type(first, page.quotes("gale-ctl cluster token create"))
        identifier = cluster.token.partition(".")[0]
        assert identifier in cluster.type(first, page.quotes("gale-ctl cluster token list"))
        cluster.type(first, page.quotes("gale-ctl cluster token revoke ID").replace("ID", identifier))
        join = f"! sudo {page.quotes('GALE_TOKEN')}={cluster.token} gale-ctl cluster join 192.168.1.2"
        assert "revoked" in cluster.type(cluster.machines["web-2"], join)


def test_a_remote_operator_is_locked_out_by_a_new_authority(cluster) -> None:
    laptop, home = cluster.machines["web-2"], f"/home/{OPERATOR}"
    status = Procedure.named("Certificates").blocks[1]
    for title in ("Certificates", "Renewing"):
        with cluster.following(title):
            issue_certificate(cluster, "anna", laptop, home)
            assert "Serving" in cluster.type(laptop, status)

    def keys() -> set[str]:
        machines = (*cluster.load_balancers, cluster.agent)
        return {key.read_text() for machine in machines for key in machine.root.glob("etc/gale/tls/*/*.key")}

    stolen = keys()
    with cluster.following("When a key is stolen", keeps_connections=False):
        cluster.start_over()
        assert not stolen & keys()
        # The thief can fetch the new authority's certificate, which is public.
        authority = cluster.load_balancers[0].run("cat /etc/gale/tls/lb/ca.crt")
        laptop.write(f"{home}/ca.crt", laptop.run(f"cat {home}/ca.crt") + authority)
        with pytest.raises(RuntimeError, match="certificate"):
            cluster.type(laptop, status)
        issue_certificate(cluster, "anna", laptop, home)
        assert "3 healthy" in cluster.type(laptop, f"{status.strip()} || true")


def test_a_node_joins_again_for_a_new_certificate(cluster) -> None:
    certificate = cluster.agent.root / "etc/gale/tls/node/machine.crt"
    before = certificate.read_bytes()
    with cluster.following("Automatic renewal", keeps_connections=False) as page:
        cluster.type(cluster.load_balancers[0], "gale-ctl cluster token create --role node")
        cluster.type(cluster.agent, f"sudo {page.quotes('gale-ctl node join')} 192.168.1.2 --token TOKEN")
    assert certificate.read_bytes() != before


def test_a_removed_load_balancer_keeps_no_key(cluster) -> None:
    first, _, removed = cluster.load_balancers
    cluster.move_address_to(removed)
    with cluster.following("Where the keys are") as page:
        cluster.type(first, "gale-ctl cluster remove 192.168.1.4")
        assert "cluster remove" not in cluster.type(removed, page.quotes("sudo gale-ctl cluster reset"))
        cluster.type(removed, page.quotes("sudo rm -r /var/lib/gale-old"))
        assert not cluster.key_copies(removed)
        cluster.add(removed)
