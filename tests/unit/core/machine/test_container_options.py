"""Tests the line that names a container's missing options, and that compose.yaml and the static pod have them."""

import re
import shlex
from pathlib import Path

import pytest
import yaml

from gale.core.machine.container_options import (
    BPF_FS,
    CAPABILITIES,
    HOST_ROOT,
    NETWORK_SYSCTLS,
    Access,
    ContainerFacts,
    Folder,
    refusal,
)
from gale.core.machine.installation import CONTAINER, Installation

ROOT = Path(__file__).parents[4]
SERVICE = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"][CONTAINER]


def with_folder(path: str, access: Access) -> ContainerFacts:
    return ContainerFacts(folders=[Folder(path, access)])


def test_a_complete_container_is_accepted() -> None:
    assert refusal(with_folder("/var/lib/gale", Access.WRITABLE)) == ""


def test_one_line_names_all_missing_options() -> None:
    folders = [Folder(NETWORK_SYSCTLS, Access.NOT_MOUNTED, HOST_ROOT), Folder(BPF_FS, Access.NOT_BPF_FS)]
    assert refusal(ContainerFacts(missing_capabilities=["BPF", "NET_RAW"], folders=folders)) == (
        "this container lacks CAP_BPF, CAP_NET_RAW and the host's /proc/sys/net: add --cap-add BPF --cap-add NET_RAW"
        " --volume /proc/sys/net:/host/proc/sys/net (in a compose file: cap_add, volumes); also, /sys/fs/bpf is not a"
        " BPF file system: on the host, run mount -t bpf bpf /sys/fs/bpf"
    )


@pytest.mark.parametrize(
    ("facts", "advice"),
    [
        (ContainerFacts(is_root=False, missing_capabilities=CAPABILITIES), "remove --user"),
        (ContainerFacts(has_user_namespace=True, is_bpf_refused=True), "run the engine as root"),
        (ContainerFacts(is_pod=True, is_root=False), "remove runAsUser"),
        (
            ContainerFacts(is_pod=True, missing_capabilities=["BPF"], has_host_network=False),
            "lacks CAP_BPF and the host's network: set securityContext.capabilities, hostNetwork as in static-pod.yaml",
        ),
        (ContainerFacts(is_pod=True, is_bpf_refused=True, folders=[Folder(BPF_FS, Access.READ_ONLY)]), "volumeMounts"),
        (ContainerFacts(is_bpf_refused=True), "add --security-opt seccomp=unconfined"),
        (ContainerFacts(has_host_network=False), "add --network host (in a compose file: network_mode)"),
        (with_folder("/srv/state", Access.READ_ONLY), "add --volume /srv/state:/srv/state:rw"),
        (with_folder(BPF_FS, Access.DENIED), "add --security-opt apparmor=unconfined --security-opt label=disable"),
        (with_folder(BPF_FS, Access.OTHER_OWNER), "chown -R root /sys/fs/bpf/gale"),
    ],
)
def test_each_fault_gets_its_own_advice(facts: ContainerFacts, advice: str) -> None:
    assert advice in refusal(facts)
    assert "--cap-add" not in refusal(facts)


def test_the_compose_file_has_every_option_that_is_advised() -> None:
    folders = [Folder(path, Access.NOT_MOUNTED) for path in ("/etc/gale", "/var/lib/gale", BPF_FS)]
    folders += [Folder(NETWORK_SYSCTLS, Access.NOT_MOUNTED, HOST_ROOT), Folder(BPF_FS, Access.DENIED)]
    facts = ContainerFacts(
        missing_capabilities=CAPABILITIES, is_bpf_refused=True, has_host_network=False, folders=folders
    )
    keys = {"cap-add": "cap_add", "security-opt": "security_opt", "network": "network_mode", "volume": "volumes"}
    advised = re.findall(r"--(\S+) (\S+)", refusal(facts))
    assert {flag for flag, _ in advised} == keys.keys()
    assert [value for flag, value in advised if value not in SERVICE[keys[flag]]] == []


def test_the_container_has_exactly_the_capabilities_of_the_unit() -> None:
    (line,) = re.findall("(?m)^CapabilityBoundingSet=(.*)", (ROOT / "systemd/gale-lb.service").read_text())
    assert SERVICE["cap_drop"] == ["ALL"]
    assert SERVICE["cap_add"] == list(CAPABILITIES) == line.replace("CAP_", "").split()


def test_the_static_pod_has_the_mounts_and_capabilities_of_the_compose_file() -> None:
    pod = yaml.safe_load((ROOT / "cmd/static-pod.yaml").read_text())["spec"]
    (container,) = pod["containers"]
    inside = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    on_host = {volume["name"]: volume["hostPath"]["path"] for volume in pod["volumes"] if "hostPath" in volume}
    assert [f"{path}:{inside[name]}" for name, path in on_host.items()] == SERVICE["volumes"]
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": SERVICE["cap_add"]}
    assert "limits" not in container["resources"]


def test_the_advice_in_a_pod_has_the_commands_of_its_recipe() -> None:
    pod, recipe = Installation("kubernetes"), (ROOT / "docs/KUBERNETES-API-SERVER.md").read_text()
    advice = pod.while_running("gale-ctl status"), pod.while_stopped("gale-ctl cluster reset")
    assert [command for command in (*advice, pod.start, pod.stop, pod.log) if command not in recipe] == []


@pytest.mark.parametrize(
    ("engine", "running", "stopped", "log"),
    [
        ("", "sudo", "sudo", "journalctl -u gale-lb"),
        ("docker", "sudo docker exec gale", "sudo docker compose run --rm gale", "sudo docker logs gale"),
        ("podman", "sudo podman exec gale", "sudo podman-compose run --rm gale", "sudo podman logs gale"),
    ],
)
def test_commands_suit_the_installation(engine: str, running: str, stopped: str, log: str) -> None:
    installation = Installation(engine)
    assert SERVICE["container_name"] == CONTAINER
    assert installation.while_running("gale-ctl status") == f"{running} gale-ctl status"
    assert installation.while_stopped("gale-ctl cluster reset") == f"{stopped} gale-ctl cluster reset"
    assert installation.log == log


def test_commands_suit_a_virtual_environment_without_sudo_and_systemd() -> None:
    installation = Installation(folder="/my clone/.venv/bin", sudo="", has_unit=False)
    detach = ["/my clone/.venv/bin/gale-lb", "--config", "/my site/lb.toml", "--detach"]
    assert shlex.split(installation.detach("/my site/lb.toml")) == detach
    assert installation.log == installation.progress == "the output of gale-lb"
