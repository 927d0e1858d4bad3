"""Runs a command under qemu on another kernel, with this machine's files: scripts/kernel-e2e."""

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
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from e2e.kernel.initramfs import archive

MODULES = (
    "virtio_pci", "virtiofs", "overlay", "veth", "bridge", "sch_ingress", "cls_bpf", "wireguard", "tun",
    "nft_chain_nat", "nft_masq",
)  # fmt: skip
STEADY = ("-accel", "tcg,thread=single", "-icount", "shift=0", "-smp", "1")
VIRTIOFSD = "/usr/lib/qemu/virtiofsd"
MEMORY = "3G"
SOCKET_WITHIN_S = 5.0
KERNEL_OPTIONS = "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check"
"""A busy machine is too slow for the check of timers, and the guest would not start."""
ENDED = "the command ended with "
INIT = """\
#!/bin/sh
export PATH=/usr/bin:/bin:/usr/sbin:/sbin HOME=/root TERM=dumb
/busybox mount -t proc proc /proc
/busybox mount -t devtmpfs dev /dev
for module in {modules}; do /busybox insmod /modules/$module.ko || echo "$module: not loaded"; done
/busybox mount -t virtiofs -o ro machine /machine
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


def module_name(file: Path) -> str:
    return file.name.partition(".")[0]


def module_content(file: Path) -> bytes:
    """Debian 13 keeps modules compressed."""
    return lzma.decompress(file.read_bytes()) if file.suffix == ".xz" else file.read_bytes()


def modules_in_order(folder: Path, wanted: Iterable[str]) -> list[Path]:
    """The modules and what they need, each after what it needs, without those that the kernel itself contains."""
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


def make_initramfs(kernel: Path, command: str, more: Iterable[str] = ()) -> bytes:
    """`more`: modules beside those that every guest needs."""
    modules = modules_in_order(modules_of(kernel), [*MODULES, *more])
    init = INIT.format(modules=" ".join(map(module_name, modules)), command=shlex.quote(command), ended=ENDED)
    files = {f"modules/{module_name(file)}.ko": module_content(file) for file in modules}
    files["busybox"] = Path("/usr/bin/busybox").read_bytes()
    files["bin/sh"] = files["busybox"]
    files["init"] = init.encode()
    return archive(["bin", "dev", "machine", "memory", "modules", "proc", "root"], files)


def share(root: str, at: Path) -> "subprocess.Popen[bytes]":
    """The program that lets the guest read this machine's files."""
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


def qemu(debian: Path | None = None, folders: Sequence[Path] = ()) -> list[str]:
    """The command that starts qemu: this machine's, or that of a Debian in a folder, which then sees these folders."""
    program = ["qemu-system-x86_64"]
    if debian is None:
        return program
    return ["unshare", "--mount", "sh", "-ec", CHROOT_SCRIPT, "sh", str(debian), " ".join(map(str, folders)), *program]


def modules_of(kernel: Path) -> Path:
    """Debian 13 keeps them below usr."""
    return next(folder for name in ("usr/lib", "lib") for folder in (kernel / name).glob("modules/*"))


def boot(
    kernel: Path,
    initramfs: Path,
    at: Path,
    *,
    debian: Path | None = None,
    options: Sequence[str] = (),
    descriptors: Sequence[int] = (),
    interactive: bool = False,
    steady: bool = False,
) -> "subprocess.Popen[str]":
    """`options`, `descriptors`: more of qemu's, and open files that they name. `interactive`: the guest reads its
    console,
    and Ctrl-C is not for it. `steady`: by its own clock the guest has one processor that makes 1,000 million
    instructions a second, however busy this machine is."""
    (image,) = (kernel / "boot").glob("vmlinuz-*")
    memory = "memory-backend-memfd,id=memory,share=on,size=" + MEMORY
    command = [
        *qemu(debian, (kernel / "boot", at.parent)), "-machine", "q35", "-cpu", "max",
        *(STEADY if steady else ("-accel", "tcg,thread=multi", "-smp", str(os.cpu_count()))),
        "-m", MEMORY, "-object", memory, "-numa", "node,memdev=memory",
        "-chardev", f"socket,id=machine,path={at}", "-device", "vhost-user-fs-pci,chardev=machine,tag=machine",
        "-kernel", str(image), "-initrd", str(initramfs), "-append", KERNEL_OPTIONS,
        "-display", "none", "-serial", "stdio", "-monitor", "none", "-no-reboot", *options,
    ]  # fmt: skip
    output = subprocess.PIPE if interactive else subprocess.DEVNULL
    return subprocess.Popen(
        command,
        stdin=output,
        stdout=subprocess.PIPE,
        text=True,
        errors="replace",
        pass_fds=descriptors,
        start_new_session=interactive,
    )


def _show(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def run(
    kernel: Path,
    command: str,
    seconds: float,
    *,
    steady: bool = False,
    options: Sequence[str] = (),
    show: Callable[[str], None] = _show,
) -> int:
    """Show each line that the guest says; the command's exit code. `steady`, `options`: as for `boot`.

    The guest sees this machine's root over virtiofs, below an overlay in memory. So it has everything that is installed
    here, and nothing that it writes stays.
    """
    code = 1
    with tempfile.TemporaryDirectory() as directory:
        initramfs, at = Path(directory) / "initramfs", Path(directory) / "socket"
        initramfs.write_bytes(make_initramfs(kernel, command))
        sharing = share("/", at)
        guest = boot(kernel, initramfs, at, steady=steady, options=options)
        ending = threading.Timer(seconds, guest.kill)
        ending.start()
        try:
            assert guest.stdout is not None
            for line in guest.stdout:
                show(line.rstrip("\r\n"))
                if line.startswith(ENDED):
                    code = int(line.removeprefix(ENDED))
        finally:
            ending.cancel()
            for process in (sharing, guest):
                process.kill()
                process.wait()
    return code


def in_this_folder(command: Sequence[str]) -> str:
    here = shlex.quote(str(Path.cwd()))
    return f"cd {here} && PYTHONPATH={here} {shlex.join(command)}"


def main() -> None:
    parser = argparse.ArgumentParser(description="run a command on another kernel")
    parser.add_argument("--kernel", type=Path, required=True)
    parser.add_argument("--seconds", type=float, default=1800)
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    sys.exit(run(options.kernel, in_this_folder(options.command), options.seconds))


if __name__ == "__main__":
    main()
