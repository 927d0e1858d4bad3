"""Boots a test machine under qemu instead of in a container, so that it has a kernel of its own."""

import shlex
import subprocess
from pathlib import Path

from e2e.containers.machines import Machine, Networks, in_network, run_in_network
from e2e.kernel.__main__ import KERNEL_OPTIONS, STEADY
from tests.support.waiting import until

BOOTS_WITHIN_S = 600.0
_LABEL = """
mount -o loop "$1" "$2"
chroot "$2" setfiles -m -F /etc/selinux/default/contexts/files/file_contexts /
umount "$2"
"""


class VirtualMachine(Machine):
    """A VirtualMachine has one interface, eth0, and boots the kernel in its /boot with further `kernel_options`.

    Each boot starts from a copy of `root`. Commands arrive by SSH, so SELinux treats them like an operator's.
    """

    def __init__(self, name: str, number: int, base: Path, networks: Networks, kernel_options: str) -> None:
        super().__init__(name, number, base, networks)
        self._kernel_options = kernel_options
        self._qemu: subprocess.Popen[bytes] | None = None

    def boot(self) -> None:
        disk, tap, console = self._make_disk(), self._port("eth0"), self._folder / "console.log"
        run_in_network(f"ip tuntap add {tap} mode tap; ip link set {tap} master {self._networks['eth0'][0]} up")
        (kernel,) = self.root.glob("boot/vmlinuz-*")
        options = f"{KERNEL_OPTIONS} root=/dev/nvme0n1 rootwait rw net.ifnames=0 {self._kernel_options}"
        command = in_network(
            "qemu-system-x86_64", "-machine", "q35", "-cpu", "Nehalem,-erms,+rdrand", *STEADY, "-m", "2G",
            "-nodefaults", "-display", "none", "-no-reboot", "-serial", f"file:{console}",
            "-kernel", kernel, "-append", options,
            "-drive", f"file={disk},format=raw,if=none,id=disk,cache=unsafe", "-device", "nvme,drive=disk,serial=1",
            "-netdev", f"tap,id=net,ifname={tap},script=no,downscript=no", "-device", "virtio-net-pci,netdev=net",
        )  # fmt: skip
        self._qemu = qemu = subprocess.Popen(command, stdin=subprocess.DEVNULL)

        def not_up() -> str | None:
            assert qemu.poll() is None, console.read_text(errors="replace")[-2000:]
            state = self.run("systemctl is-system-running --wait", check=False).strip()
            return None if state in ("running", "degraded") else state

        until(not_up, BOOTS_WITHIN_S, pause_s=2)

    def cut(self) -> None:
        if self._qemu is not None:
            subprocess.run(self._ssh("-O", "exit"), check=False, capture_output=True)
            self._qemu.kill()
            self._qemu.wait()
            self._qemu = None

    def _make_disk(self) -> Path:
        """Write the disk image. The host sets SELinux's labels, for which the guest would need many minutes."""
        disk, key = self._folder / "disk", self._folder / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        self.write("/root/.ssh/authorized_keys", key.with_suffix(".pub").read_text())
        device = "sys-subsystem-net-devices-eth0.device"
        self.write("/etc/systemd/system/wires.service.d/card.conf", f"[Unit]\nWants={device}\nAfter={device}\n")
        subprocess.run(["mkfs.ext4", "-q", "-d", self.root, disk, "4G"], check=True)
        if "selinux" in self._kernel_options:
            subprocess.run(["unshare", "--mount", "sh", "-ec", _LABEL, "sh", disk, self.root], check=True)
        return disk

    def _inside(self, *command: str) -> list[str]:
        return [*self._ssh(), shlex.join(command)]

    def _ssh(self, *more: str) -> list[str]:
        options = (
            *("BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=error"),
            *("ControlMaster=auto", "ControlPersist=yes", f"ControlPath={self._folder / 'ssh'}"),
            *("KexAlgorithms=curve25519-sha256", f"IdentityFile={self._folder / 'key'}", "IdentitiesOnly=yes"),
        )
        flags = (f"-o{option}" for option in options)
        return in_network("ssh", "-F", "none", *flags, *more, f"root@{self.addresses['eth0']}")
