"""Lists the steps of scripts/release-check. Each, except `day`, should take at most 15 minutes on two cores.

A release test belongs to the step with the longest path that contains it. The part of a name before a hyphen is a
group, which the command also accepts.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Step:
    """A Step runs a command, or else the release tests below `paths` with these pytest options.

    The commands in `installs` run first. Tests that take too long for one step are divided among several `parts`.
    """

    paths: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    installs: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    part: int = field(default=0, compare=False)
    parts: int = 1


def _tests(
    name: str, paths: str, options: str = "", apt: str = "", script: str = "", parts: int = 1
) -> dict[str, Step]:
    installs = tuple(filter(None, (apt and f"scripts/install-packages {apt}", script)))
    names = [name] if parts == 1 else [f"{name}-{number + 1}" for number in range(parts)]
    return {
        name: Step(tuple(paths.split()), tuple(options.split()), installs, part=part, parts=parts)
        for part, name in enumerate(names)
    }


def _files(folder: str, subjects: str) -> str:
    return " ".join(f"{folder}/test_{subject}.py" for subject in subjects.split())


def _faults(name: str, subjects: str, folder: str = "e2e/faults", apt: str = "") -> dict[str, Step]:
    return _tests(f"faults-{name}", _files(folder, subjects), "--faults=long", apt)


def _containers(name: str, paths: str, parts: int = 2, apt: str = "") -> dict[str, Step]:
    packages = f"debootstrap slirp4netns systemd-container {apt}".strip()
    return _tests(f"containers-{name}", paths, "--containers", packages, parts=parts)


def _kernel(name: str, arguments: str, variables: str = "") -> dict[str, Step]:
    return {f"kernel-{name}": Step(command=tuple(f"env {variables} scripts/kernel-e2e {arguments}".split()))}


def _sustained(cluster: str) -> dict[str, Step]:
    command = ".venv/bin/python", "-m", "bench.sustained", "--product", cluster
    return {f"sustained-{cluster}-{group}": Step(command=(*command, group)) for group in "1234"}


_ISOLATED_LEADER = "test_partitions.py::test_an_isolated_leader_acknowledges_nothing_that_it_could_not_commit"
_NGINX = "nginx libnginx-mod-stream"
_DATABASES = "mariadb-client-core mariadb-server-core pgbouncer postfix postgresql redis-server"
DAY_PACKAGES = (
    f"{_NGINX} bind9-dnsutils conntrack haproxy keepalived openssh-server postgresql redis-server rsyslog unbound"
    " wireguard-go"
)

STEPS = {
    **_tests("unit", "tests/unit tests/rpc tests/raft", apt="ansible chromium haproxy prometheus"),
    **_tests("unit-parsers", "tests/unit/test_parser_limits.py", "-n2"),
    **_tests("sim-seeds", "tests/sim", "-n2", parts=2),
    **_tests("sim-outages", "tests/sim/outages", "-n2", parts=4),
    **_tests("sim-histories", "tests/sim/outages/test_histories.py", "-n2"),
    **_tests("sim-mutants", "tests/sim/test_mutants.py", "-n2"),
    **_tests("packet-long", "tests/packet", "-n2"),
    **_tests("packet-fuzzer", "tests/packet/test_fuzz.py", "-n2", parts=2),
    **_tests("packet-sustained", "tests/packet/test_sustained_load.py", "-n2"),
    **_tests("packet-comparison", "tests/packet/test_splice_comparison.py"),
    **_tests(
        "labs-checks",
        _files("e2e", "agentless checks failed_checks hostnames patroni protocol_checks retries shares unanswered"),
        apt=f"{_DATABASES} dnsmasq-base patroni python3-pysyncobj",
    ),
    **_tests(
        "labs-connections",
        _files("e2e", "colocated_servers connection_log flow_resets proxy_protocol server_names spliced_flows"),
        apt=f"{_NGINX} chromium haproxy postfix wireguard-go",
    ),
    **_tests(
        "labs-addresses", _files("e2e", "ecmp floating_neighbours hardening silent_link site transit"), apt="bird2 frr"
    ),
    **_tests("labs-local", _files("e2e", "address_command foreign_programs local_check"), apt="haproxy"),
    **_tests(
        "labs-operating",
        _files("e2e", "forwarding manual_node_setup member_commands minimal_config operating reloads secrets tls"),
    ),
    **_tests("labs-switching", "e2e/test_switching.py", apt="haproxy keepalived"),
    **_tests("labs-recovery", _files("e2e", "backup joining rebuilding recovery rejoining")),
    **_tests("labs-dataplane", "e2e/dataplane", apt="fail2ban sip-tester vsftpd"),
    **_tests(
        "placement", "e2e/placement", apt=f"{_NGINX} busybox-static docker.io haproxy iptables podman runc", parts=2
    ),
    **_tests(
        "placement-docker-28",
        "e2e/placement/test_docker_28.py",
        apt=f"{_NGINX} busybox-static debootstrap docker.io haproxy iptables",
    ),
    **_tests("docs", _files("e2e", "demo docs")),
    **_tests("monitoring", _files("e2e", "monitoring status_page"), "--monitoring", "chromium prometheus"),
    **_tests("parity", "e2e/parity", apt=f"{_NGINX} dnsmasq-base haproxy postgresql redis-server"),
    **_tests("parity-sync-group", "e2e/parity/test_sync_group.py", apt="haproxy keepalived"),
    **_tests("parity-keepalived", "e2e/parity/test_keepalived.py", apt="curl haproxy keepalived"),
    "day": Step(
        installs=(f"scripts/install-packages {DAY_PACKAGES}",),
        command=(".venv/bin/python", "-m", "e2e.day", "--minutes", "60"),
    ),
    **_tests(
        "pair-patroni", "e2e/pair", apt="curl etcd-server haproxy keepalived patroni postgresql python3-etcd", parts=2
    ),
    **_tests("pair-ftp", "e2e/pair/test_ftp.py", apt="curl vsftpd"),
    **_tests("pair-survivor", "e2e/pair/test_survivor.py", apt="curl dnsmasq-base redis-server"),
    **_tests("chaos", "e2e/chaos", apt="bird2", parts=2),
    **_tests("chaos-replication", "e2e/chaos/test_seeds.py::test_missed_replication_misdirects_no_data", apt="bird2"),
    **_tests("chaos-standby", "e2e/chaos/test_standby_faults.py", parts=2),
    **_tests("upgrade-traffic", "e2e/dataplane/test_upgrade.py"),
    **_tests("upgrade-procedure", "e2e/dataplane/test_upgrade_procedure.py", apt="bird2 wireguard-go", parts=2),
    **_tests(
        "bench",
        "e2e/test_bench.py tests/packet/test_bench.py",
        apt=f"{_NGINX} build-essential dnsmasq-base haproxy keepalived",
    ),
    **_sustained("pair"),
    **_sustained("three"),
    **_tests("servers", "e2e/servers", apt=_DATABASES, script="scripts/install-test-servers"),
    **_tests(
        "pod",
        "e2e/kubernetes/static_pod",
        apt="debootstrap slirp4netns",
        script="scripts/install-kubernetes-lab",
        parts=2,
    ),
    **_tests("kubernetes", "e2e/kubernetes", script="scripts/install-kubernetes-lab", parts=2),
    **_tests("installation", "e2e/installation", apt="build-essential debhelper pipx", parts=2),
    **_tests("image", "e2e/image", apt="debootstrap slirp4netns", parts=4),
    **_tests("image-rebuild", "e2e/image/test_building.py", apt="debootstrap slirp4netns", parts=2),
    **_tests("image-plain", "e2e/image/test_building.py::test_a_plain_clone_builds", apt="debootstrap slirp4netns"),
    **_tests(
        "image-release",
        "e2e/image/test_release.py",
        apt="build-essential debhelper debootstrap iptables podman runc slirp4netns",
    ),
    **_faults("floating", "floating"),
    **_faults("patience", "patience"),
    **_faults("leaders", "leader_kills"),
    **_tests("faults-isolation", f"e2e/faults/{_ISOLATED_LEADER}", "--faults=long"),
    **_faults("partitions", "partitions"),
    **_faults("disks", "clocks disks restarts"),
    **_faults("takeover", "interfaces takeover"),
    **_faults("nemesis", "flapping nemesis"),
    **_faults("resources", "certificates flow_table poison"),
    **_faults("membership", "configuration majority membership pauses"),
    **_faults("hostile", "hostile"),
    **_faults("modes", "changes modes path_mtu_discovery topologies", "e2e/dataplane"),
    **_faults(
        "wireguard", "managed_wireguard managed_wireguard_failures tailscale wireguard", "e2e/dataplane", "wireguard-go"
    ),
    **_kernel("verifier-plain", "verifier --build plain --build node"),
    **_kernel("verifier-floating", "verifier --build floating"),
    **_kernel("verifier-routed", "verifier --build routed"),
    **_kernel("bcc-13", "bcc --quick"),
    **_kernel("bcc-testing", "bcc --quick", "CODENAME=forky"),
    **_kernel("check", "check"),
    **_kernel("packets", "packets"),
    **_kernel("vlans", "packets tests/packet/test_further_interfaces.py -m release -k vlan"),
    **_kernel("lab", "lab"),
    **_kernel("no-btf", "no-btf"),
    **_kernel("arm64-4k", "arm64"),
    **_kernel("arm64-16k", "arm64-16k"),
    **_kernel("mesh", "mesh"),
    **_kernel("cards-12-1", "cards --part 1", "DEBIAN=12"),
    **_kernel("cards-12-2", "cards --part 2", "DEBIAN=12"),
    **_kernel("cards-12-3", "cards --part 3", "DEBIAN=12"),
    **_kernel("cards-13-1", "cards --part 1", "DEBIAN=13"),
    **_kernel("cards-13-2", "cards --part 2", "DEBIAN=13"),
    **_kernel("cards-13-3", "cards --part 3", "DEBIAN=13"),
    # Most of these tests run once for each Debian release.
    **_containers("units", _files("e2e/containers", "imported_checks units")),
    **_containers("migrating", "e2e/containers/test_migrating_guide.py"),
    **_containers("build", "e2e/containers/test_package.py::test_what_an_operator_expects_is_installed"),
    **_containers("package", "e2e/containers/test_package.py"),
    **_containers("imported", "e2e/containers/test_imported_scripts.py"),
    **_containers("guide", "e2e/containers/test_getting_started.py"),
    **_containers("operating", _files("e2e/containers", "operating_guide security_guide")),
    **_containers("recovery", "e2e/containers/test_recovery_guide.py"),
    **_containers("upgrade", "e2e/containers/test_upgrade.py"),
    **_containers("pipx", "e2e/containers/test_pipx.py", parts=1),
    **_containers("network-tools", _files("e2e/containers", "firewalld netplan"), parts=1),
    **_containers(
        "hardened", "e2e/containers/test_hardened_kernels.py", apt="e2fsprogs openssh-client qemu-system-x86"
    ),
    **_containers("without-apt", "e2e/containers/test_without_apt.py", parts=1),
    **_containers("tests", "e2e/containers/test_clone.py::test_the_tests_of_the_readme_pass", parts=3),
    **_containers("clone", "e2e/containers/test_clone.py", parts=3),
    **_containers("fleet", "e2e/containers/test_fleet.py e2e/hosts", parts=1),
    **_containers("wireguard", "e2e/containers/test_wireguard_fleet.py", parts=1),
}


def owner(test_id: str) -> Step | None:
    """Return the step with the longest path that contains this test."""
    return next(
        (step for path, step in _PATHS if f"{test_id}[".startswith((f"{path}/", f"{path}::", f"{path}["))), None
    )


_PATHS = sorted(((path, step) for step in STEPS.values() for path in step.paths), key=lambda pair: -len(pair[0]))
