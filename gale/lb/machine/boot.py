"""At a boot, gale-lb waits for its own interfaces. network-online.target would wait for every card of the machine."""

import time

from gale.config import LbConfig
from gale.errors import GaleError
from gale.lb.machine.findings import detect_settings
from gale.systemd import ServiceManager

BOOT_S = 120.0  # Later, a missing interface or address is an error at once.
PAUSE_S = 0.1


def await_interfaces(config: LbConfig, manager: ServiceManager, until_s: float = BOOT_S) -> None:
    """`until_s`: since the boot. The start then reports what is still missing."""
    while time.monotonic() < until_s:
        try:
            detect_settings(config)
            return
        except GaleError as error:
            manager.notify(f"STATUS=starting: waits for its interfaces: {error}")
        time.sleep(PAUSE_S)
