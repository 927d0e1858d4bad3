"""Keeps the state's time in line with the leader's clock.

The state's time is the greatest time in any command, so one command from a clock that was a year ahead would make all
later bans last a year longer. The leader therefore sets the time back when it finds it ahead of its own clock. It also
sets it when its own clock has been stepped. Running bans and slow starts keep the time that they have left.
"""

from dataclasses import replace

from gale.core.forwarding.ban_table import NEVER_MS, ClientBan
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import SetClock
from gale.core.state.outcome import Applied, Outcome
from gale.core.state.state_builder import StateBuilder
from gale.core.steps import Steps
from gale.core.versions import SET_CLOCK_SINCE

SKEW_MS = 60_000  # The load balancers' clocks may differ by this much without any correction.
STEP_MS = 2_000  # A smaller step of the leader's clock is not noticed.


def correction(state: ClusterState, now_ms: int, step_ms: int) -> SetClock | None:
    """Return the command that the leader has to propose, if any. Its clock has just been stepped by `step_ms`."""
    is_due = abs(step_ms) > STEP_MS or state.clock_ms > now_ms + SKEW_MS
    return SetClock(now_ms, now_ms - step_ms) if is_due and not state.why_unsupported(SET_CLOCK_SINCE) else None


def set_clock(draft: StateBuilder, command: SetClock) -> Steps[Outcome]:
    """Set the state's time, and move the times of whatever is still running."""
    now_ms, before_ms, latest_ms = command.time_ms, command.before_ms, draft.state.clock_ms

    def moved(time_ms: int, since_ms: int) -> int:
        """Move a time of something that began at `since_ms`, by the error of the clock that has measured it."""
        if since_ms <= before_ms + SKEW_MS:
            return max(0, time_ms + now_ms - before_ms)
        return time_ms if since_ms <= now_ms else max(0, time_ms + now_ms - max(latest_ms, since_ms))

    def moved_ban(ban: ClientBan) -> ClientBan:
        until_ms = NEVER_MS if ban.until_ms == NEVER_MS else moved(ban.until_ms, ban.since_ms)
        return replace(ban, since_ms=moved(ban.since_ms, ban.since_ms), until_ms=until_ms)

    draft.clock_ms = now_ms
    for _, node in sorted(draft.nodes.items()):
        since_ms, until_ms = node.since_ms, node.banned_until_ms
        slow = {service: moved(began_ms, began_ms) for service, began_ms in node.slow_since_ms.items()}
        until_ms = until_ms and moved(until_ms, since_ms)
        node = replace(node, failed_ms=min(node.failed_ms, now_ms))  # It does no harm if failures expire early.
        draft.put(replace(node, since_ms=moved(since_ms, since_ms), banned_until_ms=until_ms, slow_since_ms=slow))
        yield
    for _, shard in sorted(draft.state.bans.shards.items()):
        if changed := [(network, new) for network, ban in shard.items() if (new := moved_ban(ban)) != ban]:
            draft.bans = draft.bans.added(changed)
        yield
    if draft.bans is not draft.state.bans:
        draft.generation += 1
    # A token does not say when it was made. If it expires near the wrong time, the wrong clock has made it.
    wrong_ms = max(latest_ms, before_ms)
    error_ms = wrong_ms - now_ms
    draft.join_tokens = {
        id_: replace(token, expires_ms=max(0, token.expires_ms - error_ms))
        if 2 * abs(token.expires_ms - wrong_ms) < error_ms
        else token
        for id_, token in draft.join_tokens.items()
    }
    if abs(now_ms - before_ms) > STEP_MS:
        cause = f"the leader's clock was stepped by {(now_ms - before_ms) / 1_000:+.0f} s"
    else:
        cause = f"an earlier change came from a clock that was {error_ms / 1_000:.0f} s ahead of the leader's"
    draft.record("clock", "wrong", "set", cause)
    return Applied(draft.new_events())
