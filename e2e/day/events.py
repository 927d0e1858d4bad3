"""Implements the events of a day. Each happens at both sites at the same time, and returns its title for the table."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from e2e.comparison.gale_cluster import Gale
from e2e.day.products import services_at
from e2e.day.records import GUEST, LOCAL, Partition, Records
from e2e.day.servers import PARTS
from e2e.day.sides import Side
from e2e.day.site import BACKUP, BALANCERS, DATA_SERVER, WEB_SERVERS
from gale_lab import switch_ports
from tests.support.waiting import until

DISK_STALL_S, DEAD_S = 10, 7
CUT_OFF_S, REUNITED_S = 12, 5
QUIET = ("quiet", "night")


@dataclass
class Scene:
    """A Scene has both sides, and what an event needs to know at its start."""

    gale: Side
    peers: Side
    records: Records
    holder: str = ""
    seconds: float = 0.0

    @property
    def standby(self) -> str:
        return next(name for name in BALANCERS if name != self.holder)

    def on_both(self, work: Callable[[Side], object]) -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(work, (self.gale, self.peers)))


Event = Callable[[Scene], str]
EVENTS: dict[str, Event] = {}


def event(function: Event) -> Event:
    EVENTS[function.__name__] = function
    return function


@event
def quiet(scene: Scene) -> str:
    time.sleep(scene.seconds)
    return "no event"


@event
def night(scene: Scene) -> str:
    """Let only the local proxy have new clients, so that no handshake with a service shows that the address works."""
    everybody = [*scene.gale.clients.values(), *scene.peers.clients.values()]
    for clients in everybody:
        clients.makes_new_requests = clients.kind == LOCAL
    time.sleep(scene.seconds)
    for clients in everybody:
        clients.makes_new_requests = True
    return "no event, few clients"


@event
def wake(scene: Scene) -> str:
    scene.on_both(lambda side: [clients.wake() for clients in side.clients.values() if clients.is_idle])
    return "idle clients return"


@event
def download(scene: Scene) -> str:
    scene.on_both(lambda side: side.clients["download"].transfer("/part " * PARTS, within_s=300))
    return "download of 6 GiB"


@event
def deployment(scene: Scene) -> str:
    def deploy(side: Side) -> None:
        for name in WEB_SERVERS:
            side.product.set_drained(name, True)
            time.sleep(0.5)
            side.servers.stop_nginx(name)
            side.servers.start_nginx(name)
            side.product.set_drained(name, False)
            side.product.await_ready()

    scene.on_both(deploy)
    return "deployment"


@event
def reload(scene: Scene) -> str:
    def change(side: Side) -> None:
        side.has_staging = not side.has_staging
        side.product.reload(*services_at(side.site, with_staging=side.has_staging))

    scene.on_both(change)
    return "reload"


@event
def upgrade(scene: Scene) -> str:
    def roll(side: Side) -> None:
        for name in (scene.standby, scene.holder):
            side.product.upgrade(name)
            side.product.await_ready()

    release = scene.gale.site.hosts[scene.holder].release
    scene.on_both(roll)
    scene.on_both(Side.start_clients)
    return f"upgrade from {release.name}" if release else "rolling restart"


@event
def reboot(scene: Scene) -> str:
    scene.on_both(lambda side: side.product.set_drained(scene.holder, True))
    time.sleep(2)
    scene.on_both(lambda side: side.shut_down(scene.holder))
    scene.on_both(lambda side: side.boot(scene.holder))
    scene.on_both(lambda side: side.product.set_drained(scene.holder, False))
    return f"reboot of holder {scene.holder}"


def _die_and_return(scene: Scene, name: str) -> None:
    scene.on_both(lambda side: side.power_off(name))
    time.sleep(DEAD_S)
    scene.on_both(lambda side: side.boot(name))


@event
def death(scene: Scene) -> str:
    _die_and_return(scene, scene.holder)
    return f"death of holder {scene.holder}"


@event
def standby_death(scene: Scene) -> str:
    _die_and_return(scene, scene.standby)
    return f"death of standby {scene.standby}"


@event
def server_snapshot(scene: Scene) -> str:
    scene.on_both(lambda side: side.site.snapshot(DATA_SERVER))
    return "snapshot of the only server"


@event
def holder_snapshot(scene: Scene) -> str:
    scene.on_both(lambda side: side.site.snapshot(scene.holder))
    return f"snapshot of holder {scene.holder}"


@event
def standby_snapshot(scene: Scene) -> str:
    scene.on_both(lambda side: side.site.snapshot(scene.standby))
    return f"snapshot of standby {scene.standby}"


@event
def pair_snapshot(scene: Scene) -> str:
    scene.on_both(lambda side: side.site.snapshot(*BALANCERS))
    return "snapshot of both"


@event
def stalled_disks(scene: Scene) -> str:
    """Stop a web server, and freeze both load balancers' disks while gale records that. An idle gale writes nothing."""
    journals = [scene.gale.site.hosts[name].root / "var/lib/gale/journal" for name in BALANCERS]

    def write_times() -> set[int]:
        return {journal.stat().st_mtime_ns for journal in journals}

    before = write_times()
    scene.on_both(lambda side: side.servers.stop_nginx(WEB_SERVERS[0]))
    until(lambda: "a write to both journals" if before & write_times() else None, 10)
    try:
        scene.on_both(lambda side: side.site.freeze_disks())
        time.sleep(DISK_STALL_S)
    finally:
        scene.on_both(lambda side: side.site.thaw_disks())
    scene.on_both(lambda side: side.servers.start_nginx(WEB_SERVERS[0]))
    return "stalled disks"


@event
def busy_neighbour(scene: Scene) -> str:
    scene.gale.site.load_processors(scene.seconds)
    return "busy neighbour"


@event
def dead_switch_port(scene: Scene) -> str:
    """Cut the holder off from the servers while its link stays up, so that only health checks can notice."""
    scene.on_both(lambda side: side.site.cut_link(scene.holder, "private"))
    return f"dead switch port of holder {scene.holder}"


def _lacks_quorum(gale: Gale) -> str | None:
    answers = (gale.get(name, "/readyz") for name in BALANCERS)
    return next((text for code, text in answers if code != 200 or "without a quorum" in text), None)


@contextmanager
def _uplink_down(scene: Scene, balancer: str, *others: str) -> Iterator[None]:
    """Cut off a load balancer, the backup and the `others` together, during the block and for CUT_OFF_S after it."""
    scene.on_both(lambda side: side.stop_clients(balancer))  # Its container or its VPN would be in the group.
    start_s = time.time()
    with ExitStack() as uplinks:
        for side in (scene.gale, scene.peers):
            uplinks.enter_context(switch_ports.uplink_down(side.site.topology, balancer, BACKUP, *others))
        yield
        time.sleep(CUT_OFF_S)
        scene.records.partitions.append(Partition(balancer, balancer == scene.holder, start_s, time.time()))
    until(lambda: _lacks_quorum(scene.gale.product), 10, 0.2)
    time.sleep(REUNITED_S)
    scene.on_both(Side.start_clients)


@event
def standby_group(scene: Scene) -> str:
    with _uplink_down(scene, scene.standby):
        return f"uplink of standby {scene.standby}"


@event
def standby_group_with_client(scene: Scene) -> str:
    scene.on_both(lambda side: side.start_clients(on_guest=True))
    time.sleep(1)
    with _uplink_down(scene, scene.standby, GUEST):
        pass
    return f"uplink of standby {scene.standby} and a client"


@event
def standby_group_reboot(scene: Scene) -> str:
    """Reboot the standby once it has had the time to choose the backup."""
    with _uplink_down(scene, scene.standby):
        time.sleep(CUT_OFF_S)
        scene.on_both(lambda side: side.shut_down(scene.standby))
        scene.on_both(lambda side: side.power_on(scene.standby))
    scene.on_both(lambda side: side.finish_boot(scene.standby))
    return f"uplink and reboot of standby {scene.standby}"


@event
def holder_group(scene: Scene) -> str:
    with _uplink_down(scene, scene.holder):
        return f"uplink of holder {scene.holder}"
