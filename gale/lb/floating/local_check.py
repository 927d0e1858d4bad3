"""Watches the program on this machine that [local_check] names, and reports its state to the ranking of holders.

The result goes to the other load balancers over both networks, and never enters the Raft log, so it also moves
addresses without a quorum. A failure blocks /readyz only once the addresses have left for a machine whose check passes.
"""

from collections.abc import Callable
from dataclasses import replace

from gale.config.health import LocalProbe
from gale.core.conditions import Condition
from gale.core.floating.local_program import Program, ProgramHistory
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.floating.reach_monitor import ReachMonitor
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.net.probe import Result
from gale.net.prober import Prober

LOCAL_PROGRAM = Condition("local program", log_changes=False)


class LocalCheck(Feature):
    """LocalCheck runs the check from gale-lb's start on, so that it has a result before an address can come here."""

    name = "local program"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        floating: FloatingAddresses,
        monitor: ReachMonitor,
        config: Callable[[], LocalProbe],
    ) -> None:
        super().__init__(lb.clock)
        self._me = lb.address
        self._floating = floating
        self._monitor = monitor
        self._config = config
        self._probe = LocalProbe()
        self._prober = Prober(*self._probe, on_result=self._record)
        self._history = ProgramHistory()
        self._reason = self._local_error = ""
        self.add_job(self._follow, 0, early=True)
        self._probing = self.add_job(self._prober.run, 1_000, early=True)

    def _follow(self) -> None:
        """Apply a reloaded check. The previous result stays in effect until the new check has one."""
        if (probe := self._config()) != self._probe:
            if not (probe.check and self._probe.check):
                self._history, self._local_error = ProgramHistory(), ""
            self._probe = probe
            self._prober.set_probe(*probe)
            self._probing.stop()  # A result of the former check must not count for this one.
            self._probing.request()
        self._report()

    def _record(self, result: Result) -> None:
        """Count a result. A probe that this machine could not send says nothing about the program."""
        if (check := self._probe.check) is None:
            return
        self._local_error = "" if result.has_run else result.problem
        if result.has_run:
            failure = "it asks to be drained" if result.drain else result.problem
            self._reason = failure or self._reason
            self._history.record(not failure, self._clock.monotonic_ms(), check.rise, self._prober.fall)
        self._report()

    def _report(self) -> None:
        state = self._history.state if self._probe.check else Program.PASSES
        if self._local_error:
            state, condition = (
                max(state, Program.IN_DOUBT),
                LOCAL_PROGRAM.because("its local check cannot run", self._local_error),
            )
        elif state is Program.FAILS:
            # Clients are sent elsewhere only after its addresses have left, which shows that another machine is better.
            others = (reach for name, reach in self._floating.reaches.by_name.items() if name != self._me)
            is_replaced = not self._floating.leases() and any(reach.program.passes for reach in others)
            condition = replace(LOCAL_PROGRAM, blocks_readiness=is_replaced, withdraws_after_ms=0).because(
                "its local check fails", self._reason
            )
        else:
            condition = LOCAL_PROGRAM
        self._conditions.report(condition)
        self._monitor.publish(program=state)
