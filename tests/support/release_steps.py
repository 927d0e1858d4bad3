"""Lists the steps of scripts/release-check, each with its inputs and its deadline on two cores.

The steps of GATE must pass on the commit of a release, and take two hours at most. Every other step must pass once for
each version, and is due again when one of its inputs has changed. A release test belongs to the gate if that selects
it, and otherwise to the step with the longest path that contains it. The part of a name before a hyphen is a group,
which the command also accepts. release_claims.py says which claim of the manual each step supports.
"""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    """A Step runs a command, or else the release tests below `paths` with these pytest options.

    The commands in `installs` run first, and do not count towards the deadline of `minutes`. A step with a pattern in
    `only` runs the tests of any suite whose names match it. `inputs` has the beginnings of file names. The
    step's tests and the test code that they import are inputs too (release_inputs.py).
    """

    inputs: tuple[str, ...] = ()
    minutes: float = 20
    paths: tuple[str, ...] = ()
    only: str = ""
    options: tuple[str, ...] = ()
    installs: tuple[str, ...] = ()
    command: tuple[str, ...] = ()

    @property
    def files(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(path.partition("::")[0] for path in self.paths))

    def contains(self, test_id: str) -> int:
        """Return the length of the longest path that contains this test, or 0 if the step does not select it."""
        paths = [path for path in self.paths if f"{test_id}[".startswith((f"{path}/", f"{path}::", f"{path}["))]
        return max(map(len, paths)) if paths and re.search(self.only, test_id) else 0


def _tests(
    paths: str, inputs: str, minutes: int = 20, *, only: str = "", options: str = "", apt: str = "", script: str = ""
) -> Step:
    installs = tuple(filter(None, (apt and f"scripts/install-packages {apt}", script)))
    return Step(tuple(inputs.split()), minutes, tuple(paths.split()), only, tuple(options.split()), installs)


def _command(command: str, inputs: str, minutes: int = 20, apt: str = "") -> Step:
    installs = (f"scripts/install-packages {apt}",) if apt else ()
    return Step(tuple(inputs.split()), minutes, installs=installs, command=tuple(command.split()))


def _files(folder: str, subjects: str) -> str:
    return " ".join(f"{folder}/test_{subject}.py" for subject in subjects.split())


def _faults(subjects: str, inputs: str, minutes: int = 20, folder: str = "e2e/faults", apt: str = "") -> Step:
    return _tests(_files(folder, subjects), f"{_LAB} {inputs}", minutes, options="--faults=long", apt=apt)


def _containers(subjects: str, inputs: str, minutes: int = 45, more: str = "", apt: str = "") -> Step:
    """The first of these tests to run on a Debian release also builds its packages."""
    paths = f"{_files('e2e/containers', subjects)} {more}"
    return _tests(paths, inputs, minutes, options="--containers", apt=f"{_NSPAWN} {apt}".strip())


def _kernel(arguments: str, inputs: str, minutes: int = 20, variables: str = "") -> Step:
    command = f"env {variables} scripts/kernel-e2e {arguments}"
    return _command(command, f"scripts/kernel-e2e e2e/kernel/ {inputs}", minutes)


# These are inputs that several steps share.
_PROGRAMS = "bpf/ gale/dataplane/programs/ gale/linux/bpf/"
_PACKETS = "bpf/ gale/dataplane/ gale/linux/"
_RAFT = "gale/raft/ gale/codec/ gale/core/cluster/ gale/core/replication/ gale/lb/cluster/ gale/lb/loop/"
_DECISIONS = "gale/core/ gale/lb/ gale/runtime/"
_FLOATING = (
    "bpf/failover/ gale/core/floating/ gale/core/cluster/patience.py gale/raft/leases.py gale/lb/floating/"
    " gale/dataplane/floating/"
)
_CHECKS = "gale/net/ gale/core/health/ gale/core/balancing/ gale/core/config/check gale/lb/checks/"
_COMMANDS = "gale/cli/ gale/config/ gale/rpc/ proto/ cmd/"
_LAB = "gale_lab/"
_BUILD = "pyproject.toml requirements/ setup.py MANIFEST.in scripts/install scripts/build scripts/deb"
_PACKAGE = f"{_BUILD} debian/ systemd/"
_IMAGE = f"{_BUILD} Containerfile .dockerignore compose.yaml gale/cli/setup/"
_PRODUCT = "gale/ bpf/ proto/ requirements/runtime.lock"

_NGINX = "nginx libnginx-mod-stream"
_EACH_DRIVER = "virtio-net/two virtio-net/one igb/two vmxnet3/two e1000e/two/vlan-public virtio-net/one/bonds"
"""Debian 12's kernel runs these cases of scripts/kernel-e2e cards, and Debian 13's runs all of them."""
_NSPAWN = "debootstrap slirp4netns systemd-container"
_DATABASES = "mariadb-client-core mariadb-server-core pgbouncer postfix postgresql redis-server"
_PARITY = f"{_NGINX} dnsmasq-base haproxy postgresql redis-server"
DAY_PACKAGES = (
    f"{_NGINX} bind9-dnsutils conntrack haproxy keepalived openssh-server postgresql redis-server rsyslog unbound"
    " wireguard-go"
)


def _sustained(arguments: str) -> Step:
    """Each workload runs for longer than its flows last in the table. `python -m bench sustained` runs longer still."""
    command = f".venv/bin/python -m bench.sustained --seconds 190 --product {arguments}"
    return _command(command, f"{_PRODUCT} {_LAB} bench/sustained/", 11)


def _day_with_bgp(daemon: str) -> Step:
    """The router runs BIRD, whichever daemon the load balancers have."""
    packages = "bird2 frr" if daemon == "frr" else "bird2"
    return _command(
        f".venv/bin/python -m e2e.day --bgp {daemon}", f"{_PRODUCT} {_LAB} e2e/day/ docs/BGP.md", 28, packages
    )


_SIMULATED_IN_GATE = (
    r"test_seeds_that_once_found_defects_pass",
    r"test_no_promise_is_broken\[[01]\]",
    r"test_no_two_ever_answer_for_a_floating_address\[0\]",
    r"test_one_cluster_remains_.*\[[0-2]\]",
    r"test_every_fault_and_every_pair_of_faults\[[0-5]\]",
    r"test_every_fault_on_the_real_raft\[0\]",
    r"test_every_history\[[01]\]",
)
_COMPARED_IN_GATE = (
    r"(graceful_stop|crash|dead_machine|passes_again|server_removed)\]|drain|reload|client_banned|demoted|name_moved"
)
GATE = {
    "gate-simulation": _tests("tests/sim", _PRODUCT, 11, only="|".join(_SIMULATED_IN_GATE), options="-n2"),
    "gate-mutants": _tests("tests/sim/test_mutants.py", _PRODUCT, 20, options="-n2"),
    "gate-verifier": _kernel("verifier --quick", f"{_PROGRAMS} tests/packet/builds.py", 10),
    "gate-upgrades": _tests(
        "e2e/dataplane/test_upgrade_procedure.py tests/unit/core/test_released_state.py"
        f" tests/rpc/test_public_surface.py {_files('tests/unit/lb', 'connection_log removal')}"
        " tests/unit/core/test_backup.py tests/unit/core/cluster/test_roster.py",
        f"{_PRODUCT} {_LAB} tests/unit/samples/",
        12,
        only=r"with_configuration_files\[\d|^tests/",
    ),
    "gate-package": _tests(
        _files("e2e/containers", "package upgrade"),
        f"{_PRODUCT} {_PACKAGE} {_LAB} cmd/ README.md docs/GETTING-STARTED.md docs/RECOVERY.md docs/UPGRADING.md",
        14,
        only="bookworm",
        options="--containers",
        apt=_NSPAWN,
        script=".venv/bin/python -m e2e.containers.packages bookworm",
    ),
    "gate-chaos": _tests("e2e/chaos/test_seeds.py", f"{_PRODUCT} {_LAB}", 8, only=r"\[floating-(kill|gap)|\[pair-"),
    "gate-sustained-pair": _sustained("pair 1 4"),
    "gate-sustained-three": _sustained("three 2 3"),
    "gate-parity": _tests("e2e/parity/test_parity.py", f"{_PRODUCT} {_LAB}", 6, only=_COMPARED_IN_GATE, apt=_PARITY),
    "gate-day-bird": _day_with_bgp("bird"),
    "gate-day": _command(".venv/bin/python -m e2e.day --minutes 30", f"{_PRODUCT} {_LAB} e2e/day/", 36, DAY_PACKAGES),
}

STEPS = {
    **GATE,
    "unit": _tests("tests/unit tests/rpc tests/raft", _PRODUCT, apt="ansible chromium haproxy prometheus"),
    "unit-parsers": _tests(
        "tests/unit/test_parser_limits.py", "gale/config/ gale/importers/ gale/codec/", options="-n2"
    ),
    "sim-seeds": _tests("tests/sim", f"{_RAFT} {_DECISIONS}", 40, options="-n2"),
    "sim-outages": _tests("tests/sim/outages", f"{_RAFT} {_DECISIONS}", 80, options="-n2"),
    "sim-histories": _tests("tests/sim/outages/test_histories.py", f"{_RAFT} {_DECISIONS}", options="-n2"),
    "packet-long": _tests("tests/packet", _PACKETS, 30, options="-n2"),
    "packet-fuzzer": _tests(
        "tests/packet/test_fuzz.py", "bpf/ tests/packet/fuzz/ tests/packet/oracle/", 40, options="-n2"
    ),
    "packet-sustained": _tests("tests/packet/test_sustained_load.py", "bpf/ gale/dataplane/flows/", options="-n2"),
    "packet-comparison": _tests("tests/packet/test_splice_comparison.py", "bpf/", options="-n5"),  # It mostly waits.
    "labs-checks": _tests(
        _files("e2e", "agentless checks failed_checks hostnames protocol_checks retries shares unanswered"),
        f"{_CHECKS} {_LAB} gale/lb/changes/hostnames.py",
        apt="dnsmasq-base redis-server",
    ),
    "labs-outcomes": _tests(
        "e2e/outcomes",
        "bpf/nat/ gale/dataplane/flows/followed.py gale/core/flows/ gale/core/status/ gale/lb/machine/",
        apt="haproxy nmap rsyslog",
    ),
    "labs-limits": _tests(
        "e2e/limits",
        "bpf/limits/ bpf/nat/ bpf/failover/ gale/core/config/limits.py gale/dataplane/ gale/lb/balancing/limits.py",
        apt=f"{_NGINX} curl haproxy keepalived postgresql",
    ),
    "labs-busy": _tests("e2e/test_busy_servers.py", _CHECKS, apt=f"{_NGINX} apache2-bin haproxy postfix"),
    "labs-connections": _tests(
        _files(
            "e2e", "colocated_servers connection_log flow_resets guest_access proxy_protocol server_names spliced_flows"
        ),
        f"bpf/ gale/dataplane/ gale/core/flows/ gale/lb/connection_log/ {_LAB}",
        apt=f"{_NGINX} haproxy postfix wireguard-go",
    ),
    "labs-addresses": _tests(
        _files("e2e", "ecmp floating_neighbours hardening silent_link site source_checks transit"),
        f"{_FLOATING} {_LAB} docs/BGP.md gale/dataplane/next_hops/ gale/dataplane/host/ gale/lb/api/access.py",
        apt="bird2 frr",
    ),
    "labs-local": _tests(
        _files("e2e", "address_command foreign_programs local_check"), f"{_FLOATING} {_LAB}", apt="haproxy"
    ),
    "labs-operating": _tests(
        _files("e2e", "forwarding manual_node_setup member_commands minimal_config operating reloads secrets tls"),
        f"{_COMMANDS} {_LAB} gale/node/ gale/core/changes/",
    ),
    "labs-switching": _tests("e2e/test_switching.py", f"{_FLOATING} {_LAB} gale/importers/", apt="haproxy keepalived"),
    "labs-recovery": _tests(
        _files("e2e", "joining rebuilding recovery"), f"{_RAFT} {_COMMANDS} {_LAB} docs/RECOVERY.md"
    ),
    "labs-dataplane": _tests("e2e/dataplane", f"bpf/ gale/dataplane/ {_LAB}", apt="fail2ban tcpdump tshark"),
    "placement": _tests(
        "e2e/placement", _PACKETS, 40, apt=f"{_NGINX} busybox-static docker.io haproxy iptables podman runc"
    ),
    "placement-docker-28": _tests(
        "e2e/placement/test_docker_28.py",
        f"{_PACKETS} docs/CONTAINERS.md",
        apt=f"{_NGINX} busybox-static debootstrap docker.io haproxy iptables",
    ),
    "docs": _tests(_files("e2e", "demo docs"), f"{_COMMANDS} {_LAB} README.md docs/ scripts/demo"),
    "monitoring": _tests(
        _files("e2e", "monitoring status_page"),
        "gale/web/ gale/core/status/ monitoring/",
        options="--monitoring",
        apt="chromium prometheus",
    ),
    "parity": _tests("e2e/parity", f"bpf/ gale/dataplane/ {_CHECKS}", apt=_PARITY),
    "parity-routine": _tests(
        _files("e2e/parity", "direct_return routine_work"), f"bpf/dsr/ gale/node/ {_CHECKS}", apt="haproxy"
    ),
    "parity-keepalived": _tests(
        _files("e2e/parity", "keepalived sync_group"), f"{_FLOATING} gale/importers/", 40, apt="curl haproxy keepalived"
    ),
    "pair-patroni": _tests(
        "e2e/pair",
        f"{_FLOATING} {_CHECKS}",
        40,
        apt="curl etcd-server haproxy keepalived patroni postgresql python3-etcd",
    ),
    "pair-ftp": _tests("e2e/pair/test_ftp.py", f"{_FLOATING} gale/dataplane/balancing/affinity.py", apt="curl vsftpd"),
    "pair-reunion": _tests("e2e/pair/test_reunion.py", _DECISIONS, 25, apt="curl haproxy keepalived"),
    "pair-survivor": _tests("e2e/pair/test_survivor.py", _DECISIONS, apt="curl dnsmasq-base redis-server"),
    "day-frr": _day_with_bgp("frr"),
    "chaos-seeds": _tests("e2e/chaos", f"bpf/ {_FLOATING} gale/core/flows/ gale/dataplane/flows/", 30, apt="bird2"),
    "chaos-standby": _tests("e2e/chaos/test_standby_faults.py", f"{_FLOATING} {_CHECKS}"),
    "upgrade": _tests(
        _files("e2e/dataplane", "upgrade upgrade_procedure"),
        f"{_RAFT} {_PROGRAMS} gale/dataplane/replacing/ gale/core/versions.py proto/ tests/support/released.py",
        apt="bird2 wireguard-go",
    ),
    "bench": _tests(
        "e2e/test_bench.py tests/packet/test_bench.py tests/packet/test_capacity_reflector.py",
        "bench/",
        apt=f"{_NGINX} build-essential dnsmasq-base haproxy keepalived",
    ),
    "servers": _tests("e2e/servers", "gale/net/", apt=_DATABASES, script="scripts/install-test-servers"),
    "pod": _tests(
        "e2e/kubernetes/static_pod",
        f"{_IMAGE} cmd/static-pod.yaml cmd/gale-pod docs/KUBERNETES-API-SERVER.md",
        40,
        apt="debootstrap slirp4netns",
        script="scripts/install-kubernetes-lab",
    ),
    "kubernetes": _tests(
        "e2e/kubernetes", "gale/kubernetes/ docs/KUBERNETES", 40, script="scripts/install-kubernetes-lab"
    ),
    "demo-container": _tests(
        "e2e/image/test_demo_guest.py",
        f"{_LAB} {_PROGRAMS} e2e/kernel/ scripts/demo scripts/install scripts/debian.sh requirements/runtime.lock",
        45,
        apt="debootstrap slirp4netns",
    ),
    "installation": _tests("e2e/installation", _PACKAGE, 40),
    "image-running": _tests(
        "e2e/image", f"{_IMAGE} docs/INSTALLING.md docs/HIGH-AVAILABILITY.md", 75, apt="debootstrap slirp4netns"
    ),
    "image-building": _tests("e2e/image/test_building.py", _IMAGE, 60, apt="debootstrap slirp4netns"),
    "image-release": _tests(
        "e2e/image/test_release.py",
        f"{_IMAGE} debian/",
        apt="build-essential debhelper debootstrap iptables podman runc slirp4netns",
    ),
    "faults-floating": _faults("floating link_resets table_edits", _FLOATING),
    "faults-patience": _faults("patience", f"{_FLOATING} gale/raft/"),
    "faults-leaders": _faults("leader_kills", _RAFT),
    "faults-partitions": _faults("partitions", _RAFT),
    "faults-disks": _faults("clocks disks", _RAFT),
    "faults-takeover": _faults("interfaces takeover", "gale/dataplane/ gale/linux/"),
    "faults-nemesis": _faults("nemesis", _RAFT),
    "faults-membership": _faults("configuration majority membership", _RAFT),
    "faults-hostile": _faults("hostile", "gale/raft/ gale/rpc/ gale/web/ proto/"),
    "faults-modes": _faults("changes modes topologies", "bpf/ gale/node/", folder="e2e/dataplane"),
    "faults-wireguard": _faults(
        "managed_wireguard managed_wireguard_failures wireguard",
        "gale/node/ gale/lb/network/wireguard.py gale/linux/",
        folder="e2e/dataplane",
        apt="wireguard-go",
    ),
    "kernel-verifier": _kernel("verifier", f"{_PROGRAMS} tests/packet/builds.py", 60),
    "kernel-bcc-13": _kernel("bcc --quick", _PROGRAMS),
    "kernel-check": _kernel("check", "gale/linux/ gale/lb/machine/"),
    "kernel-packets": _kernel("packets", "bpf/ gale/linux/"),
    "kernel-vlans": _kernel("packets tests/packet/test_further_interfaces.py -m release -k vlan", "bpf/ gale/linux/"),
    "kernel-lab": _kernel("lab", "gale/linux/"),
    "kernel-no-btf": _kernel("no-btf", "gale/linux/bpf/"),
    "kernel-arm64-4k": _kernel("arm64", _PROGRAMS),
    "kernel-arm64-16k": _kernel("arm64-16k", _PROGRAMS),
    "kernel-mesh": _kernel("mesh", "gale/linux/ gale/lb/network/wireguard.py"),
    "kernel-cards-12": _kernel(f"cards {_EACH_DRIVER}", "gale/linux/", 40, "DEBIAN=12"),
    "kernel-cards-13": _kernel("cards", "gale/linux/", 150, "DEBIAN=13"),
    "containers-units": _containers("imported_checks imported_scripts units", "systemd/ gale/importers/", 75),
    "containers-migrating": _containers("migrating_guide", "gale/importers/ docs/MIGRATING.md"),
    "containers-package": _containers("package upgrade", f"{_PACKAGE} docs/UPGRADING.md"),
    "containers-guide": _containers("getting_started readme", "README.md docs/GETTING-STARTED.md gale/cli/setup/"),
    "containers-operating": _containers("operating_guide security_guide", "docs/OPERATING.md docs/SECURITY.md"),
    "containers-recovery": _containers("recovery_guide", "docs/RECOVERY.md gale/cli/setup/"),
    "containers-pipx": _containers("pipx", f"{_BUILD} systemd/ docs/INSTALLING.md"),
    "containers-network-tools": _containers("firewalld netplan", "systemd/ gale/linux/host/ docs/NETWORKS.md"),
    "containers-hardened": _containers(
        "hardened_kernels", "systemd/ gale/lb/machine/", apt="e2fsprogs openssh-client qemu-system-x86"
    ),
    "containers-without-apt": _containers("without_apt", f"{_BUILD} docs/INSTALLING.md"),
    "containers-clone": _containers("clone", f"{_BUILD} scripts/test scripts/demo", 100),
    "containers-fleet": _containers("fleet", "ansible/ debian/", 60, "e2e/hosts"),
}


def owner(test_id: str) -> Step | None:
    """Return the step that runs this test."""
    containing = [(bool(step.only), length, step) for step in STEPS.values() if (length := step.contains(test_id))]
    return max(containing, key=lambda found: found[:2])[2] if containing else None
