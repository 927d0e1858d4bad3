"""Decides which options a container of gale's image lacks, and names them in one line.

gale/linux/container.py collects the facts. compose.yaml and cmd/static-pod.yaml have all of these options.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto

CAPABILITIES = ("BPF", "PERFMON", "NET_ADMIN", "NET_RAW", "NET_BIND_SERVICE")
PARTS_OF_SYS_ADMIN = ("BPF", "PERFMON")
"""The kernel accepts CAP_SYS_ADMIN in place of these two, which Docker 20.10 cannot grant."""
BPF_FS = "/sys/fs/bpf"
NETWORK_SYSCTLS = "/proc/sys/net"
HOST_ROOT = "/host"
"""Engines make /proc/sys read-only and allow no mount inside it, so the host's folder is mounted below this one."""
_POD_FIELDS = {
    "cap_add": "securityContext.capabilities",
    "security_opt": "securityContext",
    "network_mode": "hostNetwork",
    "volumes": "volumes, volumeMounts",
}


class Access(Enum):
    """Access is what gale finds at a folder that it must write to, and that must outlive the container."""

    WRITABLE = auto()
    NOT_MOUNTED = auto()
    READ_ONLY = auto()
    NOT_BPF_FS = auto()
    OTHER_OWNER = auto()
    DENIED = auto()


@dataclass(frozen=True, slots=True)
class Folder:
    """A Folder is a path on the host. In the container, it belongs at the same path below `prefix`."""

    path: str
    access: Access
    prefix: str = ""


@dataclass(frozen=True, slots=True)
class ContainerFacts:
    """ContainerFacts describe the container of this process. The defaults lack nothing."""

    is_pod: bool = False
    is_root: bool = True
    has_user_namespace: bool = False
    missing_capabilities: Sequence[str] = ()
    is_bpf_refused: bool = False
    has_host_network: bool = True
    folders: Sequence[Folder] = ()


@dataclass(frozen=True, slots=True)
class _Option:
    """An _Option gives the container what it `lacks`, as a `flag` of `run` or under a `key` of a compose file."""

    lacks: str
    flag: str
    key: str


def refusal(facts: ContainerFacts) -> str:
    """Return one line with everything that is wrong, so that one correction is enough. It is empty if nothing is."""
    # These two hide whether the other options are there.
    if facts.is_pod and (facts.has_user_namespace or not facts.is_root):
        return "only the host's root may load BPF programs: remove runAsUser and hostUsers from the pod"
    if not facts.is_root:
        return "only root gets the container's capabilities: remove --user (in a compose file: user)"
    if facts.has_user_namespace:
        return (
            "this container has a user namespace, in which the kernel loads no BPF programs: run the engine as root,"
            " and add --userns host (in a compose file: userns_mode)"
        )
    parts = list(_host_faults(facts.folders))
    if options := list(_missing_options(facts)):
        lacks = _listed([option.lacks for option in options])
        flags = " ".join(dict.fromkeys(option.flag for option in options))
        keys = ", ".join(dict.fromkeys(_POD_FIELDS[option.key] if facts.is_pod else option.key for option in options))
        remedy = f"set {keys} as in static-pod.yaml" if facts.is_pod else f"add {flags} (in a compose file: {keys})"
        parts.insert(0, f"this container lacks {lacks}: {remedy}")
    return "; also, ".join(parts)


def _missing_options(facts: ContainerFacts) -> Iterator[_Option]:
    for name in facts.missing_capabilities:
        yield _Option(f"CAP_{name}", f"--cap-add {name}", "cap_add")
    if facts.is_bpf_refused:
        flags = "--security-opt seccomp=unconfined --security-opt label=disable"
        yield _Option("the permission to call bpf", flags, "security_opt")
    if not facts.has_host_network:
        yield _Option("the host's network", "--network host", "network_mode")
    for folder in facts.folders:
        volume = f"--volume {folder.path}:{folder.prefix}{folder.path}"
        if folder.access is Access.NOT_MOUNTED:
            yield _Option(f"the host's {folder.path}", volume, "volumes")
        elif folder.access is Access.READ_ONLY:
            yield _Option(f"a writable mount of {folder.path}", f"{volume}:rw", "volumes")
        elif folder.access is Access.DENIED:
            flags = "--security-opt apparmor=unconfined --security-opt label=disable"
            yield _Option(f"the permission to write to {folder.path}", flags, "security_opt")


def _host_faults(folders: Sequence[Folder]) -> Iterator[str]:
    """Yield what no option can correct."""
    for folder in folders:
        if folder.access is Access.NOT_BPF_FS:
            yield f"{folder.path} is not a BPF file system: on the host, run mount -t bpf bpf {BPF_FS}"
        elif folder.access is Access.OTHER_OWNER:
            own = f"{BPF_FS}/gale" if folder.path == BPF_FS else folder.path
            yield f"{own} belongs to another user: on the host, run chown -R root {own}"


def _listed(items: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(items[:-1]), items[-1])))
