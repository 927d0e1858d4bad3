"""Boots a guest with emulated NICs, and runs commands in it through its console."""

import queue
import re
import shlex
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel.cards import LAYER_MODULES, Card, card_name
from e2e.kernel.guest_network import devices, mac

_ENDED = re.compile(r"^ended with (\d+)$")
_LISTEN = 'echo "ended with 0"; while read -r line; do eval "$line"; echo "ended with $?"; done'
ENDS_WITHIN_S = 300.0
"""This limit applies to each command and to the boot."""


class Guest:
    """A Guest is a virtual machine that reads shell commands from its console.

    `work` is a folder for its files. The guest can read what that folder holds at boot time. The console's output is
    written to console.log there.
    """

    def __init__(
        self,
        kernel: Path,
        debian: Path | None,
        work: Path,
        required_cards: Sequence[tuple[Card, str]],
        descriptors: Sequence[int],
    ) -> None:
        self._log = (work / "console.log").open("w")
        self._ended: queue.Queue[int | None] = queue.Queue()
        # A NIC on USB appears late, and qemu changes the first byte of its MAC address.
        renames = "".join(
            f"until file=$(grep -l {mac(number)[2:]} /sys/class/net/*/address); do sleep 1; done\n"
            f"file=${{file%/*}}; ip link set ${{file##*/}} name {card_name(card, side)}\n"
            for number, (card, side) in enumerate(required_cards)
        )
        (work / "guest.sh").write_text(f"ip link set lo up\n{renames}{_LISTEN}\n")
        drivers = [card.module for card, _ in required_cards]
        modules = dict.fromkeys(("virtio_net", *drivers, *LAYER_MODULES, *["xhci_pci"] * ("cdc_ether" in drivers)))
        initramfs, at = work / "initramfs", work / "socket"
        initramfs.write_bytes(vm.make_initramfs(kernel, f"exec sh {shlex.quote(str(work))}/guest.sh", modules))
        self._sharing = vm.share("/", at)
        self._qemu = vm.boot(
            kernel,
            initramfs,
            at,
            debian=debian,
            options=devices(required_cards, descriptors),
            descriptors=descriptors,
            interactive=True,
        )
        threading.Thread(target=self._listen, daemon=True).start()
        self._wait("the boot", ENDS_WITHIN_S)  # Commands that are sent before the boot has finished would be lost.

    def run(self, command: str, within_s: float = ENDS_WITHIN_S) -> int:
        """Run a command, and return its exit code. Raises TimeoutError, or EOFError if the guest has exited."""
        assert self._qemu.stdin is not None
        self._qemu.stdin.write(command + "\n")
        self._qemu.stdin.flush()
        return self._wait(command, within_s)

    def _wait(self, what: str, within_s: float) -> int:
        try:
            code = self._ended.get(timeout=within_s)
        except queue.Empty:
            raise TimeoutError(f"after {within_s} s the guest has not ended {what}") from None
        if code is None:
            raise EOFError("the guest has ended: console.log says more")
        return code

    def close(self) -> None:
        for process in (self._qemu, self._sharing):
            process.kill()
            process.wait()
        time.sleep(0.1)  # Let the last lines of the console reach the log.

    def _listen(self) -> None:
        assert self._qemu.stdout is not None
        for line in self._qemu.stdout:
            self._log.write(line.rstrip("\r\n") + "\n")
            self._log.flush()
            if ended := _ENDED.match(line.strip()):
                self._ended.put(int(ended[1]))
        self._ended.put(None)
