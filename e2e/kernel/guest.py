"""Boots a guest with emulated NICs, and runs commands in it through its console."""

import queue
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel.cards import LAYER_MODULES, card_name
from e2e.kernel.guest_network import GuestNetwork, devices, mac

_ENDED = re.compile(r"^ended with (\d+)$")
_LISTEN = 'echo "ended with 0"; while read -r line; do eval "$line"; echo "ended with $?"; done'
ENDS_WITHIN_S = 300.0
"""This limit applies to each command and to the boot."""


class Guest:
    """A Guest is a virtual machine that reads shell commands from its console, whose output is written to `log`."""

    def __init__(self, qemu: "subprocess.Popen[str]", log: Path) -> None:
        self._qemu, self._log = qemu, log
        self._ended: queue.Queue[int | None] = queue.Queue()
        threading.Thread(target=self._listen, daemon=True).start()
        self._wait("the boot", ENDS_WITHIN_S)  # Commands that are sent before the boot has finished would be lost.

    def run(self, command: str, within_s: float = ENDS_WITHIN_S) -> int:
        """Run a command, and return its exit code. Raises TimeoutError, or EOFError if the guest has exited."""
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

    def _listen(self) -> None:
        with self._log.open("w", buffering=1) as log:
            for line in self._qemu.stdout:
                log.write(line)
                if ended := _ENDED.match(line.strip()):
                    self._ended.put(int(ended[1]))
        self._ended.put(None)


@contextmanager
def guest_in(network: GuestNetwork, kernel: Path, debian: Path, log: Path) -> Iterator[Guest]:
    """Boot a guest with the NICs of a network, under the qemu of another Debian."""
    renames = "".join(
        f"until file=$(grep -l {mac(number)} /sys/class/net/*/address); do sleep 1; done\n"
        f"file=${{file%/*}}; ip link set ${{file##*/}} name {card_name(card, side)}\n"
        for number, (card, side) in enumerate(network.cards)
    )
    with vm.booted(
        kernel,
        f"ip link set lo up\n{renames}{_LISTEN}",
        modules=["virtio_net", *(card.module for card, _ in network.cards), *LAYER_MODULES],
        debian=debian,
        options=devices(network.cards, network.descriptors),
        descriptors=network.descriptors,
        interactive=True,
    ) as qemu:
        yield Guest(qemu, log)
