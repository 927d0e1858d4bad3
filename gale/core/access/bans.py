"""Bans of clients, applied to the next state. A part of apply.py."""

from collections.abc import Iterable, Iterator, Sequence

from gale.core.access.ban_table import NEVER_MS, BanTable, ClientBan, Shard
from gale.core.access.networks import NETWORKS_MAX, network
from gale.core.commands import BanClients
from gale.core.state_builder import StateBuilder

PART_BYTES = 8 << 10  # of networks in one command
LIFTED_MAX = 5_000  # by one command; the next one lifts the rest
NAMED_MAX = 3  # in an event


def bannable(text: str) -> str:
    """The shortest form. Raises ValueError, which names the text."""
    try:
        found = network(text)
    except ValueError as error:
        raise ValueError(f"{text[:64]!r}: {error}") from None
    if found.endswith("/0"):
        raise ValueError(f"{text!r}: that bans everybody from every service: use a service's allow or deny")
    return found


def too_many(count: int) -> str:
    """Why there cannot be so many bans; empty if there can."""
    remedy = "lift some, or ban whole networks"
    return f"that makes {count} bans, and {NETWORKS_MAX} are the most: {remedy}" if count > NETWORKS_MAX else ""


def in_parts(networks: Iterable[str]) -> Iterator[tuple[str, ...]]:
    """Each fits into an entry of the log."""
    part, size = list[str](), 0
    for each in networks:
        part.append(each)
        size += len(each) + 2
        if size >= PART_BYTES:
            yield tuple(part)
            part, size = [], 0
    if part:
        yield tuple(part)


def ban_clients(draft: StateBuilder, command: BanClients) -> str:
    """Returns the reason if it is refused. A new ban of the same network replaces the old one."""
    table, why = draft.state.bans, command.given.why
    try:
        networks = [each for each in map(bannable, command.networks) if command.on or table.get(each)]
    except ValueError as error:
        return str(error)
    until_ms = draft.clock_ms + command.for_ms if command.for_ms else NEVER_MS
    ban = ClientBan(draft.clock_ms, until_ms, draft.who, why) if command.on else None
    changed = table.changed(dict.fromkeys(networks, ban))
    if reason := too_many(len(changed)):
        return reason
    length = f"for {command.for_ms / 1_000:.10g} s" if command.for_ms else "until it is lifted"
    cause = f"an operator's ban, {length}" if command.on else "an operator lifts the ban"
    _commit(draft, changed, networks, f"{cause}: {why}" if why else cause)
    return ""


def lift_ended(draft: StateBuilder) -> None:
    table, ended, shards = draft.state.bans, list[str](), dict[int, Shard]()
    for number, shard in sorted(table.shards.items()):
        if shard.first_end_ms <= draft.clock_ms and len(ended) < LIFTED_MAX:
            shards[number] = Shard({each: ban for each, ban in shard.bans.items() if ban.until_ms > draft.clock_ms})
            ended += sorted(shard.bans.keys() - shards[number].bans.keys())
    _commit(draft, table.with_shards(shards), ended, "the ban has ended")


def _commit(draft: StateBuilder, table: BanTable, networks: Sequence[str], cause: str) -> None:
    if not networks:
        return
    before, after = ("banned" if each.get(networks[0]) else "admitted" for each in (draft.state.bans, table))
    if len(networks) == 1:
        draft.record(f"client {networks[0]}", before, after, cause)
    else:
        more = f" and {len(networks) - NAMED_MAX} more" * (len(networks) > NAMED_MAX)
        draft.record("clients", before, after, f"{', '.join(networks[:NAMED_MAX])}{more}; {cause}")
    draft.keep(bans=table, generation=draft.state.generation + 1)
