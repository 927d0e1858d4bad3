"""Runs a command on another kernel under qemu, with the host's files. scripts/kernel-e2e uses it."""

import argparse
import lzma
import os
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

LAB_MODULES = "virtio_pci", "overlay", "veth", "bridge", "sch_ingress", "cls_bpf"
MODULES = *LAB_MODULES, "wireguard", "tun", "nft_chain_nat", "nft_masq", "cls_u32", "act_mirred", "8021q"
STEADY = ("-accel", "tcg,thread=single", "-icount", "shift=0", "-smp", "1")
ONE_PLAIN_PROCESSOR = ("-smp", "1", "-cpu", "qemu64", "-nic", "none")
"""With several processors, a kernel that patches its own code occasionally panics.

This one has few features, which qemu emulates so much faster that loading a program takes less than half the time.
"""
VIRTIOFSD = "/usr/lib/qemu/virtiofsd"
MOUNT_9P = "-t 9p -o ro,trans=virtio,cache=loose,msize=512000"
MEMORY = "3G"
SOCKET_WITHIN_S = 5.0
KERNEL_OPTIONS = "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check"
"""The timer check is off because it fails on a busy host, and the guest would then not boot."""
ENDED = "the command ended with "
INIT = """\
#!/bin/sh
export PATH=/usr/bin:/bin:/usr/sbin:/sbin HOME=/root TERM=dumb
/busybox mount -t proc proc /proc
/busybox mount -t devtmpfs dev /dev
for module in {modules}; do /busybox insmod /modules/$module.ko || echo "$module: not loaded"; done
/busybox mount {sharing} machine /machine
/busybox mount -t tmpfs -o size=1G memory /memory
/busybox mkdir /memory/upper /memory/work
/busybox mount -t overlay -o lowerdir=/machine,upperdir=/memory/upper,workdir=/memory/work root /root
/busybox mount -t proc proc /root/proc
/busybox mount -t sysfs sys /root/sys
/busybox mount -t bpf bpf /root/sys/fs/bpf
/busybox mount -t devtmpfs dev /root/dev
/busybox mkdir -p /root/dev/pts /root/dev/shm
/busybox mount -t devpts pts /root/dev/pts
/busybox mount -t tmpfs shm /root/dev/shm
/busybox mount -t tmpfs run /root/run
/busybox chroot /root /bin/sh -c {command}
echo "{ended}$?"
/busybox poweroff -f
"""


class Machine(NamedTuple):
    """A Machine is the computer that qemu emulates, and the folder that is the root of its file system."""

    architecture: str
    board: str
    cpu: str
    kernel_options: str
    root: Path
    rootless: bool = False
    """virtiofsd needs root, so without it qemu shares the files itself, over 9p. Debian's cloud kernels lack 9p."""
    modules: Sequence[str] = MODULES


PC = Machine("x86_64", "q35", "max", KERNEL_OPTIONS, Path("/"))


def module_name(file: Path) -> str:
    return file.name.partition(".")[0]


def module_content(file: Path) -> bytes:
    """Return the content of a kernel module, which Debian 13 stores compressed."""
    return lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()


def modules_in_order(folder: Path, wanted: Iterable[str]) -> list[Path]:
    """Return the module files in load order, including dependencies and leaving out built-in modules."""
    files = {module_name(file).replace("-", "_"): file for file in folder.rglob("*.ko*")}
    listed = folder / "modules.builtin"
    contained = (
        {module_name(Path(line)).replace("-", "_") for line in listed.read_text().split()} if listed.exists() else set()
    )
    order: list[Path] = []

    def add(name: str) -> None:
        if name in contained:
            return
        file = files[name]
        if file in order:
            return
        needs = re.search(rb"\0depends=([^\0]*)\0", module_content(file))
        for need in filter(None, needs[1].decode().split(",") if needs else ()):
            add(need.replace("-", "_"))
        order.append(file)

    for name in wanted:
        add(name)
    return order


def make_initramfs(kernel: Path, command: str, more: Iterable[str] = (), machine: Machine = PC) -> bytes:
    """Build an initramfs that runs a command. `more` names modules beyond those that every guest needs."""
    drivers, sharing = (("9pnet_virtio", "9p"), MOUNT_9P) if machine.rootless else (("virtiofs",), "-t virtiofs -o ro")
    modules = modules_in_order(modules_of(kernel), [*machine.modules, *drivers, *more])
    names = " ".join(map(module_name, modules))
    init = INIT.format(modules=names, sharing=sharing, command=shlex.quote(command), ended=ENDED)
    files = {f"modules/{module_name(file)}.ko": module_content(file) for file in modules}
    files["busybox"] = (machine.root / "bin/busybox").read_bytes()
    files["bin/sh"] = files["busybox"]
    files["init"] = init.encode()
    with tempfile.TemporaryDirectory() as root:
        for folder in ("bin", "dev", "machine", "memory", "modules", "proc", "root"):
            Path(root, folder).mkdir()
        for name, content in files.items():
            Path(root, name).write_bytes(content)
            Path(root, name).chmod(0o755)
        pack = "find * | busybox cpio -o -H newc"
        return subprocess.run(pack, shell=True, cwd=root, check=True, capture_output=True).stdout


def share(root: str, at: Path) -> "subprocess.Popen[bytes]":
    """Start virtiofsd, which lets the guest read the host's files, and wait for its socket."""
    options = f"source={root},cache=always,sandbox=chroot,log_level=err"
    sharing = subprocess.Popen([VIRTIOFSD, f"--socket-path={at}", "-o", options])
    deadline = time.monotonic() + SOCKET_WITHIN_S
    while not at.exists():
        if time.monotonic() > deadline or sharing.poll() is not None:
            sharing.kill()
            sys.exit(f"{VIRTIOFSD} does not listen")
        time.sleep(0.02)
    return sharing


CHROOT_SCRIPT = """\
root=$1 folders=$2
shift 2
for folder in $folders; do
    mkdir -p "$root$folder"
    mount --bind "$folder" "$root$folder"
done
exec chroot "$root" "$@"
"""


def in_tree(debian: Path, *folders: Path | str) -> list[str]:
    """Return the beginning of a command that runs in another Debian's tree, with these folders mounted into it."""
    return ["unshare", "--mount", "sh", "-ec", CHROOT_SCRIPT, "sh", str(debian), " ".join(map(str, folders))]


def modules_of(kernel: Path) -> Path:
    """Return the module folder of an unpacked kernel package. Debian 13 keeps it below usr."""
    return next(folder for name in ("usr/lib", "lib") for folder in (kernel / name).glob("modules/*"))


@contextmanager
def booted(
    kernel: Path,
    script: str,
    *,
    modules: Iterable[str] = (),
    debian: Path | None = None,
    options: Sequence[str] = (),
    descriptors: Sequence[int] = (),
    interactive: bool = False,
    steady: bool = False,
    machine: Machine = PC,
) -> Iterator["subprocess.Popen[str]"]:
    """Start a guest that loads these further modules and runs a shell script. It is killed after the block.

    - `debian` is a tree of another Debian, whose qemu is then used.
    - `options` are further options for qemu, and `descriptors` are open files that they refer to.
    - With `interactive`, the guest reads its console from a pipe, and Ctrl-C does not reach qemu.
    - With `steady`, the guest has one processor that runs a billion instructions per second of the guest's clock,
      however busy the host is.
    """
    (image,) = (kernel / "boot").glob("vmlinuz-*")
    with tempfile.TemporaryDirectory() as work, ExitStack() as stack:
        initramfs, at = Path(work, "initramfs"), Path(work, "socket")
        initramfs.write_bytes(make_initramfs(kernel, script, modules, machine))
        if machine.rootless:
            export = f"local,path={machine.root},mount_tag=machine,security_model=none,readonly=on,multidevs=remap"
            sharing = ["-virtfs", export]
        else:
            stack.callback(stack.enter_context(share(str(machine.root), at)).kill)
            sharing = [
                "-object", f"memory-backend-memfd,id=memory,share=on,size={MEMORY}", "-numa", "node,memdev=memory",
                "-chardev", f"socket,id=machine,path={at}", "-device", "vhost-user-fs-pci,chardev=machine,tag=machine",
            ]  # fmt: skip
        command = [
            *(in_tree(debian, image.parent, work) if debian else ()),
            f"qemu-system-{machine.architecture}", "-machine", machine.board, "-cpu", machine.cpu,
            *(STEADY if steady else ("-accel", "tcg,thread=multi", "-smp", str(os.cpu_count()))),
            "-m", MEMORY, *sharing,
            "-kernel", str(image), "-initrd", str(initramfs), "-append", machine.kernel_options,
            "-display", "none", "-serial", "stdio", "-monitor", "none", "-no-reboot", *options,
        ]  # fmt: skip
        guest = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if interactive else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            errors="replace",
            pass_fds=descriptors,
            start_new_session=interactive,
        )
        stack.callback(guest.wait)
        stack.callback(guest.kill)
        yield guest


def report(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def run(
    kernel: Path,
    command: str,
    seconds: float,
    *,
    steady: bool = False,
    machine: Machine = PC,
    options: Sequence[str] = (),
    show: Callable[[str], None] = report,
) -> int:
    """Run a command in a guest, pass each console line to `show`, and return the command's exit code.

    The guest mounts the machine's root, by default the host's, read-only and with an overlay in memory. Nothing
    that it writes is kept. `steady` and `options` are passed on to `booted`.
    """
    code = 1
    with booted(kernel, command, steady=steady, machine=machine, options=options) as guest:
        ending = threading.Timer(seconds, guest.kill)
        ending.start()
        try:
            for line in guest.stdout:
                show(line.rstrip("\r\n"))
                if line.startswith(ENDED):
                    code = int(line.removeprefix(ENDED))
        finally:
            ending.cancel()
    return code


def in_this_folder(command: Sequence[str]) -> str:
    here = shlex.quote(str(Path.cwd()))
    return f"cd {here} && PYTHONPATH={here} {shlex.join(command)}"


def main() -> None:
    parser = argparse.ArgumentParser(description="run a command on another kernel")
    parser.add_argument("--kernel", type=Path, required=True)
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    sys.exit(run(options.kernel, in_this_folder(options.command), seconds=1800))


if __name__ == "__main__":
    main()
