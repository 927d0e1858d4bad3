"""Runs gale's image under the real Docker and Podman, with the commands of the manual."""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from e2e.containers.base import ROOT
from e2e.image.building import built_image
from e2e.image.hosts import IMAGE, KINDS, Host, Kind, container_host, documented
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.connections import is_answered
from tests.support.engines import daemon
from tests.support.labs import BARE
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = BARE
# The engines leave their bridges and firewall rules in the lab.
pytestmark = [pytest.mark.release("it builds the image"), pytest.mark.discards, pytest.mark.timeout(1800)]

UNIT_CAPABILITIES = sum(1 << bit for bit in (10, 12, 13, 38, 39))
OLD_DOCKER_CAPABILITIES = sum(1 << bit for bit in (10, 12, 13, 21))
WRONG_ADVICE = re.compile("systemctl|journalctl|systemd|sudo gale-")
RELOAD = "docker exec gale sh -c 'gale-lb --check && kill -HUP 1'"
REPLACE = "docker compose up -d --force-recreate"
# This API prints each request, and refuses the first.
PROVIDER = """
import http.server, ssl
class Api(http.server.BaseHTTPRequestHandler):
    status = 503
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        print(Api.status, self.path, self.headers["Authorization"], body, flush=True)
        self.send_response(Api.status)
        self.end_headers()
        Api.status = 204
server, tls = http.server.HTTPServer(("127.0.0.1", 8443), Api), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("/etc/gale/api.crt", "/run/api.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


@pytest.fixture(params=KINDS, ids=str)
def kind(request: pytest.FixtureRequest) -> Kind:
    return request.param


@pytest.fixture
def engine(kind: Kind) -> str:
    return kind.engine


@pytest.fixture
def image(kind: Kind, tmp_path: Path) -> Path:
    return built_image(kind, tmp_path / "build")


@pytest.fixture
def host(image: Path, lab: Lab, kind: Kind, tmp_path: Path) -> Iterator[Host]:
    with container_host(lab, "lb-1", kind, image, tmp_path) as made:
        yield made


def floating_address(host: Host) -> str:
    return f"{host.ip.rpartition('.')[0]}.50"


def create_cluster(lab: Lab, host: Host) -> str:
    """Type the manual's commands for the first load balancer, add a service, and return what they have printed."""
    address = floating_address(host)
    printed = host.type(documented("the first container host").replace("192.168.1.50", address)).stdout
    nodes = " ".join(f"--node {server.private}" for server in lab.topology.node_instances)
    printed += host.ctl(f"service set web --port 80 {nodes} --timeout 120")
    until(lambda: None if is_answered(lab, (address, 80)) else host.log(), STARTS_WITHIN_S)
    return printed


def await_ready(host: Host, voters: int) -> None:
    """Wait until the cluster has this many load balancers, and all are ready."""

    def missing() -> str | None:
        status = host.status()
        running = [lb for lb in status.get("load_balancers", ()) if lb["role"] in ("leader", "follower")]
        ready = [lb for lb in running if not lb["not_ready_reasons"]]
        return None if len(status.get("voters", ())) == len(ready) == voters else f"{status}\n{host.log()}"

    until(missing, STARTS_WITHIN_S, pause_s=0.5)


@contextmanager
def losing_nothing(lab: Lab, address: str) -> Iterator[None]:
    """Keep connections open and make new ones during the block, and fail if any of them is harmed."""
    with lab.traffic([f"{address}:80"], rate=50) as traffic, clients.flows(lab, f"{address}:80", 20) as kept:
        until(lambda: None if sum(total.ok for total in traffic.totals.values()) > 20 else "requests", within_s=10)
        yield
        ended_s = time.monotonic()
        clients.wait_for_round(kept, ended_s)
        until(lambda: None if traffic.between(ended_s).ok > 20 else "requests", within_s=10)
    assert not kept.broken
    assert traffic.final is not None
    assert not traffic.final.total.failed, traffic.final.total.failures
    print(f"{traffic.final.total.ok} requests on new connections, and none failed")  # noqa: T201


def test_a_cluster_of_containers_is_replaced_under_traffic(
    host: Host, lab: Lab, engine: str, image: Path, tmp_path: Path
) -> None:
    printed = create_cluster(lab, host)
    compose = {"docker": "docker compose", "podman": "podman-compose"}[engine]
    assert f"\n  sudo {compose} up -d\n" in printed
    assert f"`sudo {engine} exec gale gale-ctl cluster token create`" in printed
    (join,) = re.findall(rf"(?m)^  (sudo {compose} run .* cluster join .* --token (\S+))$", printed)
    joining = documented("the other container hosts").replace("192.168.1.2", host.ip).replace("TOKEN", join[1])
    assert joining.replace("docker compose", compose).splitlines()[0] == join[0]

    with ExitStack() as stack:
        others = [
            stack.enter_context(container_host(lab, name, host.kind, image, tmp_path)) for name in ("lb-2", "lb-3")
        ]
        with losing_nothing(lab, floating_address(host)):
            for other in others:
                created = host.ctl("cluster token create")
                printed += other.type(joining.replace(join[1], re.findall(r"--token (\S+)", created)[0])).stdout
            await_ready(host, 3)
        with losing_nothing(lab, floating_address(host)):
            for member in (host, *others):
                before = member.inspect("Id")
                printed += member.save_log()
                member.type(REPLACE)
                assert member.inspect("Id") != before
                await_ready(member, 3)
        names = {lb["host_name"] for lb in host.status()["load_balancers"]}
        assert names == {member.engine.namespace for member in (host, *others)}
        assert not WRONG_ADVICE.search(printed + "".join(member.log() for member in (host, *others)))


def test_a_single_container_is_operated_and_removed(host: Host, lab: Lab, engine: str) -> None:
    settings = "cat /proc/sys/net/ipv4/conf/*/arp_* /proc/sys/net/ipv4/ip_local_reserved_ports; ip -brief address"
    untouched = host.type(settings).stdout
    create_cluster(lab, host)
    address = floating_address(host)
    assert host.type(settings).stdout != untouched
    capabilities = OLD_DOCKER_CAPABILITIES if host.kind.is_old_docker else UNIT_CAPABILITIES
    assert f"CapBnd:\t{capabilities:016x}" in host.type("docker exec gale cat /proc/1/status").stdout
    names = " -o ".join(f"-name '{name}'" for name in ("gcc", "cc1", "clang*", "lib[cC]lang*", "libLLVM*", "libbcc*"))
    assert host.type(rf"docker exec gale find /usr /opt \( {names} \) -type f").stdout == ""

    with losing_nothing(lab, address):
        # The kernel forwards while there is no container, and the next one takes its connections over.
        host.type("docker stop gale")
        assert host.inspect("State.ExitCode") == "0"
        assert "run --rm gale gale-lb --config /etc/gale/lb.toml --detach removes them" in host.log()
        host.type("docker compose down")
        assert not host.engine.run("ps", "--all", "--quiet").stdout
        time.sleep(3)
        host.type("docker compose up -d")
        await_ready(host, 1)

        # gale-lb must reserve a port that the kernel would otherwise give to the machine's own connections.
        server = lab.topology.node_instances[0].private
        service = f'[[service]]\nname = "more"\nport = 40000\naddresses = ["{host.ip}"]\nnodes = ["{server}:80"]\n'
        with host.engine.path("/etc/gale/lb.toml").open("a") as config:
            config.write(f"\n{service}")
        assert "warning: on this machine" not in host.type(RELOAD).stderr
        reserved = "cat /proc/sys/net/ipv4/ip_local_reserved_ports"
        until(lambda: None if "40000" in host.type(reserved).stdout else host.log(), STARTS_WITHIN_S, pause_s=0.3)

    # The engine restarts a gale-lb that has crashed.
    started, init = host.inspect("State.StartedAt"), host.inspect("State.Pid")
    host.type(f"kill -KILL $(cat /proc/{init}/task/{init}/children)")
    until(lambda: None if host.inspect("State.StartedAt") != started else "a restart", STARTS_WITHIN_S, pause_s=0.3)
    await_ready(host, 1)

    host.ctl("backup saved.backup")
    assert host.engine.path("/etc/gale/saved.backup").stat().st_size
    assert f"add the output of sudo {engine} logs gale" in host.ctl("support-bundle")
    if not host.kind.is_old_docker:  # Compose 1 cannot start a second container of a service on the host's network.
        beside = host.type("docker compose run --rm gale gale-ctl service remove web", check=False)
        assert f"sudo {engine} exec gale gale-ctl" in beside.stdout + beside.stderr
        refused = host.type("docker compose run --rm gale gale-ctl cluster reset --yes", check=False)
        assert re.search("stop it first, with sudo .*compose down", refused.stdout + refused.stderr)

    host.type(documented("a container host that stops forwarding"))
    assert not is_answered(lab, (address, 80))
    assert host.type(settings).stdout == untouched
    host.type("docker compose run --rm gale gale-ctl cluster reset --yes")
    assert not host.engine.path("/etc/gale/lb.toml").exists()
    assert list(host.engine.path("/var/lib/gale-old").glob("*/etc/gale/tls/lb/ca.key"))


@pytest.mark.parametrize("kind", [Kind("docker", "trixie")], ids=str)  # Only the image matters here.
def test_the_address_command_of_the_manual_calls_an_api(host: Host, lab: Lab) -> None:
    page = (ROOT / "docs/HIGH-AVAILABILITY.md").read_text()
    (line,) = re.findall(r"(?m)^address_command = .*", page)
    (script,) = re.findall(r"(?s)```sh\n(#!.*?)```", page)
    assert '"https://api.example.com/' in script
    script = script.replace('"https://api.example.com/', '--cacert /etc/gale/api.crt "https://127.0.0.1:8443/')
    create_cluster(lab, host)
    host.engine.path("/etc/gale/assign-address").write_text(script)
    host.type(
        """chmod +x /etc/gale/assign-address; umask 077; echo 'Authorization: Bearer SECRET' >/etc/gale/token
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api -addext subjectAltName=IP:127.0.0.1 \\
            -keyout /run/api.key -out /etc/gale/api.crt"""
    )
    config = host.engine.path("/etc/gale/lb.toml")
    config.write_text(config.read_text().replace("[public_interface]\n", f"[public_interface]\n{line}\n"))
    with daemon(host.engine, "python3", "-c", PROVIDER):
        assert "address_command" not in host.type(RELOAD).stderr
        expected = f"204 /addresses/{floating_address(host)}/assign Bearer SECRET server={host.engine.namespace}\n"
        requests = host.engine.folder / "python3.log"
        until(lambda: None if expected in requests.read_text() else host.log(), STARTS_WITHIN_S, pause_s=0.5)
        until(lambda: host.log() if "address command" in str(host.status()["problems"]) else None, 30, pause_s=0.5)
    assert "503" in host.type("cat /var/lib/gale/gained-*.stderr").stdout

    config.write_text(config.read_text().replace('"/etc/gale/assign-address"', '"systemctl", "start", "NAME"'))
    assert "systemctl: cannot be run in the image" in host.type("docker exec gale gale-lb --check").stderr


def test_a_missing_option_is_named_in_one_line(host: Host, lab: Lab, engine: str) -> None:
    folders, command = documented("a container host without compose").replace("\\\n", "").splitlines()
    command = host.kind.with_capabilities(" ".join(command.split()))
    once = command.replace("--detach --name gale --restart always", "--rm")
    init = f"gale-ctl cluster init --address {floating_address(host)}"
    host.type(folders)

    def refusal(line: str, code: int = 1) -> str:
        done = host.type(line, check=False)
        assert (done.returncode, done.stdout) == (code, ""), done
        (message,) = done.stderr.splitlines()
        assert not WRONG_ADVICE.search(message)
        return message

    def without(option: str) -> str:
        assert option in once
        return once.replace(option, "")

    needed = re.findall(r"--(?:cap-add|volume|network) (?!SYS_ADMIN)\S+", command)
    assert len(needed) == (8 if host.kind.is_old_docker else 10)
    for option in needed:
        assert f": add {option} (in a compose file: " in refusal(f"{without(option)} {init}")
    bare = refusal(f"docker run --rm --cap-drop ALL {IMAGE}")
    assert all(option in bare for option in needed)
    assert "remove --user" in refusal(once.replace("--rm", "--rm --user 1000"))
    assert "run --rm gale gale-ctl cluster init" in refusal(once, code=2)
    token = ".".join("0" * digits for digits in (8, 32, 32))
    assert "the Debian package or the wheel" in refusal(f"{once} gale-ctl node join {host.ip} --token {token}")
    assert not host.type("ls -A /etc/gale").stdout

    host.type(f"{once} {init}")
    for option in needed:
        assert f": add {option} (in a compose file: " in refusal(without(option))
    for volume in ("/var/lib/gale:/var/lib/gale", "/sys/fs/bpf:/sys/fs/bpf", "/proc/sys/net:/host/proc/sys/net"):
        assert f"add --volume {volume}:rw " in refusal(once.replace(volume, f"{volume}:ro"))
    assert "--volume /var/lib/gale-old:/var/lib/gale-old" in refusal(f"{once} gale-ctl cluster reset --yes")
    assert "remove --user" in refusal(f"{once.replace('--rm', '--rm --user 1000')} {init}")
    assert "mount -t bpf bpf /sys/fs/bpf" in refusal(once.replace("/sys/fs/bpf:", "/var/lib/gale:"))
    host.type("chown 1000 /var/lib/gale")
    assert "chown -R root /var/lib/gale" in refusal(once)
    host.type("chown -R root /var/lib/gale")

    seccomp = "--security-opt seccomp=unconfined"
    if host.kind == Kind("podman", "bookworm"):
        assert f"add {seccomp} " in refusal(without(seccomp))
        host.type(command)
    else:
        host.type(command.replace(seccomp, ""))
    await_ready(host, 1)
