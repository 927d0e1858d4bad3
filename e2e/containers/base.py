"""Builds the Debian root file systems of the test containers. Each is built once and cached outside the clone."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
CACHE_DIRECTORY = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "gale-machines"
SUITES = ("bookworm", "trixie")
"""These are the code names of Debian 12 and 13."""
LAYERS = {
    "fresh": (
        *("systemd", "systemd-sysv", "dbus", "libpam-systemd", "openssh-server", "openssh-client", "sudo"),
        *("ca-certificates", "iproute2", "iputils-ping", "procps"),
    ),
    "packages": (
        *("avahi-daemon", "libnss-mdns", "curl", "ethtool"),
        *("python3", "python3-apt", "python3-bpfcc", "python3-venv", "linux-libc-dev"),
    ),
    "operator": (),
}
PREFETCHED = ("keepalived", "nftables", "wireguard-go")
"""Tests install these packages where no mirror can be reached, so they are put into apt's cache in advance."""
OPERATOR = ("ansible-core~=2.16.3", "pytest", "pytest-asyncio", "pytest-timeout")
SETTINGS = ("/etc/pip.conf", "/etc/ssl/certs", "/etc/resolv.conf")
"""These settings tell the host how to reach package mirrors. Containers get a copy of them."""
APT_SETTINGS = Path("/etc/apt/apt.conf.d")
"""Containers get the files from this folder that configure downloads.

Files that belong to a package are not copied, because dpkg would ask which version to keep.
"""
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
TOOLS = {
    "debootstrap": "debootstrap",
    "systemd-nspawn": "systemd-container",
    "slirp4netns": "slirp4netns",
    "ethtool": "ethtool",
    "curl": "curl",
}
BUILT_WITHIN_S = 3600


def make_base(suite: str = "bookworm", layer: str = "packages") -> Path:
    """Return the root file system of a layer, and build it first unless it is cached.

    A layer is rebuilt if its last build was interrupted or had other packages. Each layer adds to the one before:

    - `fresh` has systemd, sshd and sudo, like a machine on which nothing has been installed yet.
    - `packages` adds the dependencies of gale's package, but not gale.
    - `operator` adds Ansible and pytest in /opt/operator.

    Raises RuntimeError or subprocess.CalledProcessError if the build fails.
    """
    missing = [package for tool, package in TOOLS.items() if not shutil.which(tool)]
    if missing:
        raise RuntimeError(f"this machine cannot make machines: apt-get install {' '.join(missing)}")
    names = list(LAYERS)
    below = names[: names.index(layer)]
    base, stamp = CACHE_DIRECTORY / suite / layer, CACHE_DIRECTORY / suite / f"{layer}.done"
    extras = {"fresh": (), "packages": PREFETCHED, "operator": (*PREFETCHED, *OPERATOR)}[layer]
    recipe = json.dumps([[name, LAYERS[name]] for name in [*below, layer]] + list(extras))
    if stamp.exists() and stamp.read_text() == recipe:
        return base
    stamp.unlink(missing_ok=True)
    if base.exists():
        shutil.rmtree(base)
    if below:
        subprocess.run(["cp", "--archive", "--reflink=auto", make_base(suite, below[-1]), base], check=True)
    else:
        _bootstrap(suite, base)
    if LAYERS[layer]:
        packages = " ".join(LAYERS[layer])
        inside(base, f"apt-get update -q && apt-get install -y -q --no-install-recommends {packages} && apt-get clean")
    if layer == "packages":
        inside(base, f"apt-get install -y -q --download-only {' '.join(PREFETCHED)}")
    if layer == "operator":
        inside(base, f"python3 -m venv /opt/operator && /opt/operator/bin/pip install --quiet {' '.join(OPERATOR)}")
        inside(base, "useradd --create-home --shell /bin/bash vagrant")
    inside(base, "rm -f /etc/ssh/ssh_host_* /etc/machine-id")
    _copy_host_settings(base)  # Installing ca-certificates has replaced the host's certificate list.
    stamp.write_text(recipe)
    return base


def make_minimal(suite: str, name: str = "minimal", packages: Sequence[str] = ()) -> Path:
    """Return a root file system with only Debian's base and these packages, and build it first unless it is cached."""
    base, stamp = CACHE_DIRECTORY / suite / name, CACHE_DIRECTORY / suite / f"{name}.done"
    recipe = json.dumps(list(packages))
    if stamp.exists() and stamp.read_text() == recipe:
        return base
    stamp.unlink(missing_ok=True)
    shutil.rmtree(base, ignore_errors=True)
    _bootstrap(suite, base)
    # policy-rc.d keeps the packages from starting their daemons. After the upgrade, a later installation of
    # ca-certificates does not replace the host's certificate list.
    script = f"""
        printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
        export DEBIAN_FRONTEND=noninteractive
        apt-get update -q; apt-get upgrade -y -q; apt-get install -y -q --no-install-recommends {" ".join(packages)}
        apt-get clean; rm -rf /var/lib/apt/lists/*
    """
    subprocess.run(["chroot", base, "sh", "-ec", script], check=True, timeout=BUILT_WITHIN_S, stdout=subprocess.DEVNULL)
    _copy_host_settings(base)
    stamp.write_text(recipe)
    return base


def inside(root: Path, script: str) -> str:
    """Run a shell script in a root file system without booting it, and return its output.

    The script uses the host's network. Raises RuntimeError if it fails.
    """
    settings = [
        f"--setenv={name}={value}" for name, value in os.environ.items() if name.startswith(("PIP_", "SSL_CERT"))
    ]
    command = ["systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--directory", str(root), *settings]
    shell = ["--setenv=DEBIAN_FRONTEND=noninteractive", "/bin/bash", "-ec", script]
    result = subprocess.run(
        [*command, *shell],
        check=False,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=BUILT_WITHIN_S,
    )
    if result.returncode:
        raise RuntimeError(f"{script}: ended with {result.returncode}: {result.stdout[-2000:]}{result.stderr[-2000:]}")
    return result.stdout


def _bootstrap(suite: str, base: Path) -> None:
    base.parent.mkdir(parents=True, exist_ok=True)
    sources = dict(_sources(suite))
    command = ["debootstrap", "--variant=minbase", "--include=ca-certificates", suite, str(base), sources[suite]]
    # All releases share the script of sid, but debootstrap does not know the names of those that came after it.
    subprocess.run([*command, "sid"], check=True, timeout=BUILT_WITHIN_S, stdout=subprocess.DEVNULL)
    _copy_host_settings(base)
    lines = (f"deb [signed-by={KEYRING}] {address} {name} main\n" for name, address in sources.items())
    (base / "etc/apt/sources.list").write_text("".join(lines))


def _copy_host_settings(base: Path) -> None:
    fetching = [
        path for path in APT_SETTINGS.iterdir() if "Acquire::" in path.read_text() and _belongs_to_no_package(path)
    ]
    for setting in (*map(Path, SETTINGS), *fetching):
        if setting.exists():
            copy = ["cp", "--archive", "--dereference", "--remove-destination", "-T"]
            subprocess.run([*copy, setting, base / setting.relative_to("/")], check=True)


def _belongs_to_no_package(path: Path) -> bool:
    return subprocess.run(["dpkg", "--search", path], check=False, capture_output=True).returncode != 0


def _sources(suite: str) -> Iterator[tuple[str, str]]:
    """Yield the suite, its updates and its security updates, each with the mirror that the host's apt uses.

    Raises RuntimeError if the host has no Debian sources.
    """
    fields = "$(CODENAME) $(REPO_URI)"
    command = ["apt-get", "indextargets", "--format", fields, "Created-By: Packages", "Origin: Debian"]
    packages = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
    if not packages:
        raise RuntimeError("this machine's apt knows no Debian: its sources are where containers are made from")
    for name, address in zip(packages[::2], packages[1::2], strict=True):
        yield "-".join([suite, *name.split("-")[1:]]), address.rstrip("/")
