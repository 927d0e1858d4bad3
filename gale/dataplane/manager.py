"""Keeps the data plane in line with the cluster's services and with the machine.

Most changes are writes to the maps. The programs are replaced for a mode, an IP version or an interface that is new,
for other floating addresses, and when the load balancers have agreed on a secret for their flow tables.

New programs take over the flows of the old ones, as at a restart of gale-lb (takeover.py).
"""

import asyncio
import time
from collections.abc import Callable, Container, Iterable
from dataclasses import replace
from itertools import islice

import structlog

from gale.conditions import ConditionTracker
from gale.core.conditions import Condition, Severity
from gale.core.plan import SetServices, Write, plan
from gale.core.shared_config import FloatingAddress
from gale.core.steps import Steps
from gale.core.view import View
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.flows.sharing import CombinedTransfer
from gale.dataplane.programs.program import Secrets, compile_ahead
from gale.dataplane.services import ServiceResolver, without_reload
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.errors import DataplaneError, GaleError, HostError
from gale.runner import PAUSE_S, run_steps

log = structlog.get_logger()

PREPARED_WITHIN_S = 2.0
"""How long nodes may take to prepare for new addresses. The old programs forward meanwhile."""
RETRY_S = 2.0
LOGGED_MAX = 20  # addresses
SECRET_RETRY_S = 60.0
"""After the shared secret could not be taken over."""
RELEASED_AFTER_S = 60.0
"""The old maps stay open for this long, for requests that still read them."""

Follow = Callable[[DataplaneSettings], DataplaneSettings]
NotifyNodes = Callable[[DataplaneSettings, Iterable[Listener]], None]
REPLACEMENT_FAILED = Condition(
    "replacement", severity=Severity.NOTICE, event="the programs cannot be replaced yet, and go on as they are"
)


class DataplaneManager:
    """Implements gale.contracts.Dataplane. Raises HostError or DataplaneError if the first start fails."""

    def __init__(
        self,
        settings: DataplaneSettings,
        follow: Follow,
        *,
        notify_nodes: NotifyNodes = lambda settings, listeners: None,
        shared_secret: Callable[[], bytes] = lambda: b"",
        check_interval_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Load the programs for these settings. None of the callbacks is called before this returns.

        `follow` turns the current settings into those that fit the machine now. It raises HostError if the machine
        lacks something without which clients get no reply.

        `notify_nodes` is called with new settings and listeners before they take effect, so that nodes can prepare for
        them. Nodes learn of them with their next check, and `check_interval_s` returns how long that may take.
        `shared_secret` returns the secret that all load balancers share now, which is empty if there is none.
        """
        self._settings = settings
        self._follow = follow
        self._resolver: ServiceResolver | None = None  # None until services are written: those of the settings count
        self._machine = settings  # what `follow` has returned last
        self._behind = False  # the programs lack something that is wanted
        self._changed = False  # and services are among that
        self._guessed = True  # they were loaded by the file, and the log may have other services
        self._leases: dict[FloatingAddress, int] = {}
        self._notify_nodes = notify_nodes
        self._shared_secret = shared_secret
        self._check_interval_s = check_interval_s
        self._refused_secret, self._refused_s = b"", 0.0
        """The secret that could not be taken over, and when that was."""
        self._current = BpfDataplane(settings)
        self._next: BpfDataplane | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._unsaid: tuple[str, ...] = ()
        """Repairs that `look` has not returned yet, because it raised."""
        self._lack: GaleError | None = None
        self._conditions = ConditionTracker()
        self._failed_s = float("-inf")
        self._swapping = False  # its programs are being replaced: that is nothing to repair

    def close(self) -> None:
        """The programs stay attached and go on forwarding."""
        if self._renewing:
            self._renewing.cancel()
        for each in (self._current, self._next):
            if each:
                each.close()

    # Writes of the controller

    def perform(self, write: Write) -> None:
        if isinstance(write, SetServices):
            for number, address in enumerate(self._floating):
                if address in self._leases and not any(map(address.same, write.floating)):
                    self.serve_address(number, 0)
            self._leases = {address: until for address, until in self._leases.items() if address in write.floating}
        self._current.perform(write)
        if isinstance(write, SetServices):
            self._resolver = self._resolver or ServiceResolver(self._settings.private_interface)
            self._changed = True
            self._compare()

    def apply_service_changes(self) -> None:
        if self._behind and self._renewing is None and time.monotonic() - self._failed_s >= RETRY_S:
            self._compare()
        failures = [self._failure] if self._changed and self._failure else []
        if reasons := failures + (self._resolver.refusals if self._resolver else []):
            more = f" (and {len(reasons) - 1} more)" if len(reasons) > 1 else ""
            raise DataplaneError(f"a change is not carried out, and traffic goes as before: {reasons[0]}{more}")

    @property
    def loading(self) -> bool:
        if self._current.attachment:
            return self._renewing is not None and self._changed
        return self._renewing is not None or (self._behind and self._guessed)

    @property
    def floating_address_missing(self) -> bool:
        if not self._failure and not (self._resolver and self._resolver.refusals):
            return False
        return not all(any(map(address.same, self._settings.floating)) for address in self._floating)

    @property
    def _floating(self) -> tuple[FloatingAddress, ...]:
        """Callers number floating addresses by their places here. The programs may have others, in another order."""
        return self.view.floating if self._resolver else self._settings.floating

    @property
    def view(self) -> View:
        return self._current.written.view

    def find_holders(self) -> frozenset[int]:
        heard = self._current.find_holders()
        return frozenset(
            at for at, address in enumerate(self._floating) if self._current.floating_index(address) in heard
        )

    def conflicts(self) -> dict[str, str]:
        return dict(self._current.floating.conflicts) if self._current.floating else {}

    def announce_routes(self, on: bool) -> None:
        if self._current.floating:
            self._current.floating.routes.announce(on)

    def expect_flow_updates(self) -> None:
        for each in (self._current, self._next):
            if each and each.floating:
                each.floating.expect_flow_updates()

    def serve_address(self, number: int, until_ms: int) -> None:
        """As BpfDataplane.serve_address. The next data plane gets the same times, and continues at once."""
        for each in (self._current, self._next):
            if each and (place := each.floating_index(self._floating[number])) is not None:
                each.serve_address(place, until_ms)
        self._leases[self._floating[number]] = until_ms

    # Changes of the machine

    def look(self) -> tuple[str, ...]:
        """As BpfDataplane.look. Starts a new data plane if the machine has changed."""
        if self._swapping:
            return ()
        check_count = self._current.check_count
        try:
            mended = self._current.look()
        finally:
            if self._renewing is None and (
                self._current.check_count != check_count or self._due_secret() != self._settings.secret
            ):
                self._read_machine()
        if lack := self._lack or (self._resolver and self._resolver.missing_address):
            self._unsaid += mended
            raise DataplaneError(lack.summary, remedy=lack.remedy)
        mended, self._unsaid = self._unsaid + mended, ()
        return mended

    def _read_machine(self) -> None:
        self._lack = None
        try:
            self._machine = self._follow(self._settings)
        except HostError as error:
            self._lack = error
        except (DataplaneError, OSError) as error:  # OSError: such as too many open files
            self._fail(str(error))
        self._compare()

    def _wanted(self) -> DataplaneSettings:
        secret = self._due_secret() if self._current.attachment else self._settings.secret
        if secret != self._settings.secret and self._current.secrets == Secrets.shared(secret):
            self._settings = replace(self._settings, secret=secret)  # an earlier start has had it
        if self._resolver is None:
            return replace(self._machine, secret=secret)
        machine = replace(self._machine, listeners=(), floating=(), secret=secret)
        return self._resolver.resolve(self._settings, machine, self.view)

    def _compare(self) -> None:
        """Serve what is wanted, or begin to replace the programs."""
        self._behind = True
        if self._current.is_replaced:
            return
        wanted = self._wanted()
        in_place = not self._current.interface_recreated and wanted.secret == self._settings.secret
        try:
            if in_place and self._serve(wanted):
                self._behind = self._changed = self._guessed = False
                self._conditions.clear(REPLACEMENT_FAILED)
                return
            if self._failure or self._renewing:  # other services need not wait
                self._serve(without_reload(self._settings, wanted, self._current.loaded_for))
        except DataplaneError as error:
            if self._renewing is None and in_place and not self._failure:
                self._fail(str(error))
        if self._renewing is None and time.monotonic() - self._failed_s >= RETRY_S:
            self._renewing = asyncio.get_running_loop().create_task(self._renew(wanted))

    def _serve(self, wanted: DataplaneSettings) -> bool:
        """Listeners that the file lacks need the numbers that an earlier start gave them, and so new programs."""
        differs = wanted.by_service != self._settings.by_service
        if (differs and self._guessed) or not self._current.update_services(wanted):
            return False
        if differs or wanted.public_addresses != self._settings.public_addresses:
            self._settings = wanted
            self._notify_nodes(wanted, self._current.listeners)
        return True

    def _due_secret(self) -> bytes:
        """The secret that the programs should have now."""
        secret = self._shared_secret()
        waits = secret == self._refused_secret and time.monotonic() - self._refused_s < SECRET_RETRY_S
        return self._settings.secret if waits or not secret else secret

    @property
    def awaits_secret(self) -> bool:
        """The programs do not have the shared secret yet, and are about to get it."""
        secret = self._shared_secret()
        return secret not in (b"", self._refused_secret) and self._current.secrets != Secrets.shared(secret)

    async def _renew(self, settings: DataplaneSettings) -> None:
        """Replace the data plane. If that fails, the present one goes on, and the next `look` tries again."""
        try:
            await asyncio.to_thread(compile_ahead, settings)
            self._current.is_replaced, settings = True, self._wanted()
            await self._replace(settings)
            self._conditions.clear(REPLACEMENT_FAILED)
        except (DataplaneError, HostError, OSError) as error:
            if settings.secret != self._settings.secret:
                self._refused_secret, self._refused_s = settings.secret, time.monotonic()
            self._fail(str(error))
        finally:
            self._renewing, self._current.is_replaced = None, False
        self._compare()

    def _fail(self, reason: str) -> None:
        self._failed_s = time.monotonic()
        self._conditions.report(REPLACEMENT_FAILED.because(reason))

    @property
    def _failure(self) -> str:
        """Return why the last replacement or change has failed, or an empty string if it has not."""
        return self._conditions.text_of(REPLACEMENT_FAILED)

    async def _replace(self, settings: DataplaneSettings) -> None:
        begin_s = time.monotonic()
        new = await asyncio.to_thread(BpfDataplane, settings)
        try:
            self._next = new
            for address, until_ms in self._leases.items():
                if (place := new.floating_index(address)) is not None:
                    new.serve_address(place, until_ms)
            await self._catch_up(new)
            if settings != self._settings:
                self._notify_nodes(settings, new.listeners)
            if self._current.attachment:
                await self._wait_prepared(new)
                self._swapping = True
                putting_on = asyncio.create_task(asyncio.to_thread(new.attach_programs))
                while not putting_on.done():  # both get what is committed meanwhile
                    await self._catch_up(new)
                await putting_on
                await self._catch_up(new)
        except BaseException:
            self._next = None
            new.close()
            if not self._swapping:
                new.release()
            raise
        finally:
            self._swapping = False
        old, self._current, self._next = self._current, new, None
        if old.attachment is None:
            self._settings, self._guessed = settings, False
            old.close()
            old.release()
            return
        moved = (settings.source_address6, settings.public_addresses) != (
            self._settings.source_address6,
            self._settings.public_addresses,
        )
        why = "the machine has changed" if moved or old.interface_recreated else "the services have changed"
        if settings == replace(self._settings, secret=settings.secret) and not old.interface_recreated:
            why = "the load balancers share a new secret for their flow tables"
        self._settings = settings
        new.start(old)
        old.close()
        asyncio.get_running_loop().call_later(RELEASED_AFTER_S, old.release)
        log.warning(
            f"{why}: new programs, with the flows that there were",
            seconds=round(time.monotonic() - begin_s, 2),
            addresses=",".join(islice(dict.fromkeys(each.address for each in settings.listeners), LOGGED_MAX)),
            **new.attachments,
        )

    async def _catch_up(self, new: BpfDataplane) -> None:
        """Return when the new maps hold the same view as the present ones."""
        await asyncio.sleep(PAUSE_S)
        await run_steps(self._copy_view(new), PAUSE_S)

    def _copy_view(self, new: BpfDataplane) -> Steps[None]:
        """Write to the new maps until they hold the current view, which may change between two steps."""
        while writes := plan(new.written.view, self.view):
            for write in writes:
                new.perform(write)
                yield

    async def _wait_prepared(self, new: BpfDataplane) -> None:
        """Wait for MAC addresses, and for nodes that must take new addresses. The old programs forward meanwhile."""
        end_s = time.monotonic() + PREPARED_WITHIN_S + (self._check_interval_s() if new.awaits_nodes else 0)
        while new.missing_preparation(()) and time.monotonic() < end_s:
            new.refresh_neighbours()
            await asyncio.sleep(0.05)
            await self._catch_up(new)

    # Passed on to the present data plane

    def attach(self) -> None:
        self._current.attach()
        self._guessed = False

    def missing_preparation(self, heard: Container[str]) -> str:
        return self._current.missing_preparation(heard)

    @property
    def listeners(self) -> tuple[Listener, ...]:
        return self._current.listeners

    @property
    def settings(self) -> DataplaneSettings:
        """The settings in force."""
        return self._settings

    @property
    def settled(self) -> bool:
        """No replacement is under way."""
        return self._renewing is None and not self._current.interface_recreated

    @property
    def inspection(self) -> BpfDataplane:
        return self._current

    @property
    def sharing(self) -> CombinedTransfer | None:
        return self._current.sharing

    def refresh_neighbours(self) -> tuple[object, ...]:
        return self._current.refresh_neighbours()

    def verify(self) -> tuple[str, ...]:
        return () if self._swapping else self._current.verify()
