"""Runs parts of the playbooks with real Ansible: their retry loops, certificates and WireGuard configurations.

For the retry loops, a fake gale-ctl succeeds on exactly one attempt.
"""

import getpass
import json
import os
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml

from gale.cli.setup.files import LB
from gale.config import load_lb, load_node
from gale.config.lb import LbTls
from gale.core.config.check import TCP
from gale.lb.cluster.authority import Authority
from gale.net.certificate_files import pair
from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role
from gale.net.wireguard_keys import new_private_key

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("ansible-playbook"), reason="ansible-playbook is not installed"),
]

ROLES = Path("ansible/playbooks/roles")
WAITS = {
    "gale_lb": ("whole", {"load_balancers": [{"role": "follower"}, {"role": "leader"}]}, "The cluster is not whole"),
    "gale_node": ("routing", [{"id": "web-1", "phase": "routing"}], "Node web-1 gets no traffic"),
}
TRIES = 3  # These are the first attempt and two retries.
HOSTS = f"""
[load_balancers]
lb-0
lb-1

[all:vars]
ansible_connection=local
ansible_python_interpreter={sys.executable}
gale_address=127.0.0.1
gale_node_name=web-1
"""
PLAY = """
- hosts: load_balancers
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - ansible.builtin.include_tasks: {tasks}
"""
GALE_CTL = """#!{python}
from pathlib import Path
tries = Path({counted!r})
tries.write_text(tries.read_text() + "x")
good = len(tries.read_text()) == {good_at}
print({good!r} if good else "")
raise SystemExit(0 if good else 3)
"""


def run_play(folder: Path, play: str, hosts: str, gale_ctl: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run a play on an inventory, with a script in the place of gale-ctl."""
    for name, text in (("play.yml", play), ("hosts.ini", hosts), ("gale-ctl", gale_ctl)):
        (folder / name).write_text(text)
    (folder / "gale-ctl").chmod(0o755)
    environment = os.environ | {
        "PATH": f"{folder}:{os.environ['PATH']}",
        "HOME": str(folder),
        "ANSIBLE_ROLES_PATH": str(ROLES.absolute()),
        "PYTHONPATH": str(Path.cwd()),
    }
    command = ["ansible-playbook", "-i", folder / "hosts.ini", *options, folder / "play.yml"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)


@pytest.mark.parametrize("role", WAITS)
@pytest.mark.parametrize(("good_at", "passes"), [(1, True), (2, True), (TRIES, True), (TRIES + 1, False)])
def test_a_wait_passes_at_its_last_try_and_fails_after_it(
    role: str, good_at: int, passes: bool, tmp_path: Path
) -> None:
    name, good, failure = WAITS[role]
    tasks = yaml.safe_load((ROLES / role / "tasks" / f"{name}.yml").read_text())
    task = tasks[0]["block"][0]
    task["retries"], task["delay"] = TRIES - 1, 0
    (tmp_path / "tasks.yml").write_text(yaml.safe_dump(tasks, sort_keys=False))
    counted = tmp_path / "tries"
    counted.touch()
    gale_ctl = GALE_CTL.format(python=sys.executable, counted=str(counted), good_at=good_at, good=json.dumps(good))
    played = run_play(tmp_path, PLAY.format(tasks=tmp_path / "tasks.yml"), HOSTS, gale_ctl, "-l", "lb-0")
    assert (played.returncode == 0) == passes, played.stdout + played.stderr
    assert len(counted.read_text()) == min(good_at, TRIES)
    assert (failure in played.stdout) != passes


WIREGUARD_HOSTS = f"""
[load_balancers]
lb-0 gale_address=10.99.0.1 gale_wireguard_endpoint=198.51.100.2:51820
lb-1 gale_address=10.99.0.2 gale_wireguard_endpoint=198.51.100.3:51820

[nodes]
web-1

[all:vars]
ansible_connection=local
ansible_python_interpreter={sys.executable}
gale_wireguard_network=10.99.0.0/16
gale_private_interface=gale0
gale_public_interface=eth0
"""
WIREGUARD_PLAY = """
- hosts: {hosts}
  gather_facts: false
  vars:
    ansible_become: false
  tasks:
    - ansible.builtin.include_role:
        name: gale_package
        tasks_from: wireguard_keys
    - ansible.builtin.include_vars: {roles}/{role}/defaults/main.yml
    - ansible.builtin.template:
        src: {roles}/{role}/templates/{file}.j2
        dest: {folder}/{{{{ inventory_hostname }}}}.toml
      vars:
        gale_node_invitation: {{ address: 10.99.0.4/16, key: "{key}" }}
"""
KEYS = """#!/bin/sh
# A new key at each call: three load balancers have three.
exec {python} -m gale.cli.ctl wireguard key --file $(mktemp -d)/key
"""


@pytest.mark.parametrize(
    ("hosts", "role", "file"), [("load_balancers", "gale_lb", "lb.toml"), ("nodes", "gale_node", "node.toml")]
)
def test_the_templates_produce_valid_wireguard_configurations(hosts: str, role: str, file: str, tmp_path: Path) -> None:
    private_key, roles = new_private_key(), ROLES.absolute()
    play = WIREGUARD_PLAY.format(hosts=hosts, role=role, file=file, roles=roles, folder=tmp_path, key=private_key)
    played = run_play(tmp_path, play, WIREGUARD_HOSTS, KEYS.format(python=sys.executable))
    assert played.returncode == 0, played.stdout + played.stderr
    if hosts == "nodes":
        config = load_node(tmp_path / "web-1.toml")
        assert config.tls
        assert config.tls.renew
        assert config.wireguard
        assert (str(config.wireguard.address), config.wireguard.invitation) == ("10.99.0.4/16", private_key)
        assert len(config.wireguard.members) == 2
    else:
        networks = [load_lb(tmp_path / f"{name}.toml").wireguard for name in ("lb-0", "lb-1")]
        assert load_lb(tmp_path / "lb-0.toml").shared.services[0].check == TCP
        assert getattr(load_lb(tmp_path / "lb-0.toml").tls, "ca_key", None) == LB.ca_key
        assert networks[0]
        assert networks[0] == networks[1]
        assert [member.endpoint for member in networks[0].members] == ["198.51.100.2:51820", "198.51.100.3:51820"]


CERTIFICATE_HOSTS = f"""
[load_balancers]
lb-0 gale_package_role=lb gale_package_holder=10.0.0.1

[nodes]
web-1 gale_package_role=node gale_package_holder=web-1

[all:vars]
ansible_connection=local
ansible_pipelining=true
ansible_python_interpreter={sys.executable}
gale_package_user={getpass.getuser()}
"""
CERTIFICATE_PLAY = """
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.include_role:
        name: gale_package
        tasks_from: certificate
      vars:
        gale_authority: {folder}/authority
        gale_package_tls: {folder}/{{{{ inventory_hostname }}}}
"""
WITHOUT_CLUSTER = """#!/bin/sh
# Only `tls admit` needs a cluster. Instead, it collects the certificates.
[ "$2" = admit ] && exec cat "$3" >>{folder}/admitted
exec {python} -m gale.cli.ctl "$@"
"""


@pytest.mark.timeout(1_200)
def test_a_machine_keeps_its_key_and_the_certificate_that_gale_has_renewed(tmp_path: Path) -> None:
    """The load balancer has a certificate from the playbooks of 0.9 that expires soon, and the node is new."""
    now, old, lb, node = datetime.now(UTC), tmp_path / "lb-0", tmp_path / "lb-0/lb", tmp_path / "web-1/node"
    ca = make_ca(now)
    earlier = issue(ca, Identity(Role.LOAD_BALANCER, "10.0.0.1"), now - timedelta(days=340))
    for folder in (tmp_path / "authority", old):
        folder.mkdir()
    write(tmp_path / "authority", "ca", ca)
    write(old, "machine", earlier)
    (old / "ca.crt").write_bytes(ca.certificate)

    def play() -> str:
        gale_ctl = WITHOUT_CLUSTER.format(folder=tmp_path, python=sys.executable)
        played = run_play(tmp_path, CERTIFICATE_PLAY.format(folder=tmp_path), CERTIFICATE_HOSTS, gale_ctl)
        assert played.returncode == 0, played.stdout + played.stderr
        return played.stdout

    play()
    pair(node / "ca.crt", node / "machine.crt", node / "machine.key")
    assert not (node / "ca.key").exists()
    Authority(LbTls(lb / "ca.crt", lb / "machine.crt", lb / "machine.key"), lb / "ca.key").renew_if_due(now)
    assert play().count("changed=0") == 2
    assert (old / "machine.key").read_bytes() == earlier.key
    assert (old / "machine.crt").read_bytes() == (lb / "machine.crt").read_bytes() != earlier.certificate
    assert (tmp_path / "admitted").read_text() == (node / "machine.crt").read_text()
