"""Validates bans of clients, and applies the commands that add or lift them."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime

from gale.core.config.networks import NETWORKS_MAX, network
from gale.core.forwarding.ban_table import NEVER_MS, BanGroup, BanTable, ClientBan, Shard
from gale.core.state.cluster_state import Transition
from gale.core.state.commands import BanClients
from gale.core.state.state_builder import StateBuilder
from gale.core.text.listing import join_some

PART_BYTES = 8 << 10  # One command carries about this many bytes of networks.
LIFTED_MAX = 5_000  # One command lifts about this many expired bans, and the next one lifts the rest.
NAMED_MAX = 3  # An event names this many networks, and counts the others.
OWNER_MAX = 120  # characters
_GROUP_BYTES = 40  # A BanGroup takes this many bytes in a command, in addition to its texts.
_EXPIRED = "the ban has ended"


def parse_ban_network(text: str) -> str:
    """Return a network to ban in its shortest form. Raises ValueError, which quotes the text."""
    try:
        shortest = network(text)
    except ValueError as error:
        raise ValueError(f"{text[:64]!r}: {error}") from None
    if shortest.endswith("/0"):
        raise ValueError(f"{text!r}: that bans everybody from every service: use a service's allow or deny")
    return shortest


def validate_ban_owner(text: str) -> str:
    """Return the text if it can name the owner of a ban, or is empty. Raises ValueError."""
    if len(text) > OWNER_MAX or not text.isprintable() or text != " ".join(text.split()) or text == "-":
        raise ValueError(f'owner {text[:64]!r}: write up to {OWNER_MAX} printable characters, such as "fail2ban/sshd"')
    return text


def time_ms(text: str) -> int:
    """Convert a time of RFC 3339 to milliseconds since 1970. Raises ValueError, which names the text."""
    try:
        time = datetime.fromisoformat(text)
        if time.tzinfo and time.timestamp() >= 0:
            return int(time.timestamp() * 1_000)
    except (ValueError, OverflowError):
        pass
    raise ValueError(f"{text[:64]!r} is not a time such as 2030-01-31T12:00:00+00:00: save the list with -o json")


def too_many(count: int) -> str:
    """Return an error if this many bans exceed the limit, or else an empty string."""
    remedy = "lift some, or ban whole networks"
    return f"that makes {count} bans, and the limit is {NETWORKS_MAX}: {remedy}" if count > NETWORKS_MAX else ""


def split_networks(networks: Iterable[str]) -> Iterator[tuple[str, ...]]:
    """Split networks into parts that each fit into a log entry."""
    part, size = list[str](), 0
    for banned in networks:
        part.append(banned)
        size += len(banned) + 2
        if size >= PART_BYTES:
            yield tuple(part)
            part, size = [], 0
    if part:
        yield tuple(part)


def split_ban_groups(bans: Iterable[tuple[str, ClientBan]]) -> Iterator[tuple[BanGroup, ...]]:
    """Group networks by their individual bans, and split the groups into parts that each fit into a log entry."""
    part, size = dict[ClientBan, list[str]](), 0
    for banned, ban in bans:
        if ban not in part:
            size += _GROUP_BYTES + len((ban.who + ban.why + ban.owner).encode())
        part.setdefault(ban, []).append(banned)
        size += len(banned) + 2
        if size >= PART_BYTES:
            yield tuple(BanGroup(tuple(networks), ban) for ban, networks in part.items())
            part, size = {}, 0
    if part:
        yield tuple(BanGroup(tuple(networks), ban) for ban, networks in part.items())


def is_lifted(ban: ClientBan, owner: str, why: str) -> bool:
    """Decide whether an unban lifts this ban. An unban without an owner lifts all bans of its networks.

    An owner lifts its own ban, and also one without an owner that gives the same reason. That is how its bans look if
    they were made while a load balancer knew no owners.
    """
    return not owner or ban.owner == owner or (not ban.owner and bool(why) and ban.why == why)


def ban_clients(draft: StateBuilder, command: BanClients) -> str:
    """Apply the command, or return why it is refused. A ban replaces the same owner's ban of that network."""
    table = draft.state.bans
    why = command.audit.why
    try:
        networks = list(map(parse_ban_network, command.networks))
        owner = validate_ban_owner(command.owner)
        listed = [(parse_ban_network(banned), group.ban) for group in command.listed for banned in group.networks]
    except ValueError as error:
        return str(error)
    if listed:
        networks = [banned for banned, _ in listed]
        cause = "an operator's list of bans"
        changed = table.added((banned, replace(ban, who=ban.who or draft.who)) for banned, ban in listed)
    elif command.on:
        until_ms = draft.clock_ms + command.for_ms if command.for_ms else NEVER_MS
        ban = ClientBan(draft.clock_ms, until_ms, draft.who, why, owner)
        changed = table.added((banned, ban) for banned in networks)
        length = f"for {command.for_ms / 1_000:.10g} s" if command.for_ms else "until it is lifted"
        cause = f"an operator's ban, {length}"
    else:
        remaining = {
            banned: tuple(existing for existing in table.get(banned) if not is_lifted(existing, owner, why))
            for banned in networks
        }
        networks = [banned for banned in networks if remaining[banned] != table.get(banned)]
        changed = table.changed({banned: remaining[banned] for banned in networks})
        cause = "an operator lifts the ban"
    if reason := too_many(len(changed)):
        return reason
    if owner:
        cause += f" (owner {owner})"
    _commit(draft, changed, networks, f"{cause}: {why}" if why else cause)
    return ""


def lift_expired_bans(draft: StateBuilder) -> None:
    """Remove the bans that have expired. Once LIFTED_MAX is reached, further shards are left for the next command."""
    table = draft.state.bans
    expired: list[str] = []
    shards: dict[int, Shard] = {}
    for number, shard in sorted(table.shards.items()):
        if shard.next_expiry_ms <= draft.clock_ms and len(expired) < LIFTED_MAX:
            networks = sorted({banned for banned, ban in shard.items() if ban.until_ms <= draft.clock_ms})
            remaining = dict(shard.bans)
            for banned in networks:
                if unexpired := tuple(ban for ban in remaining.pop(banned) if ban.until_ms > draft.clock_ms):
                    remaining[banned] = unexpired
            shards[number] = Shard(remaining)
            expired += networks
    _commit(draft, table.with_shards(shards), expired, _EXPIRED)


def is_expiry(event: Transition) -> bool:
    """Return whether an event reports that bans of clients have expired."""
    if event.subject == "clients":
        return event.cause.partition("; ")[2] == _EXPIRED
    return event.subject.startswith("client ") and event.cause == _EXPIRED


def _commit(draft: StateBuilder, table: BanTable, networks: Sequence[str], cause: str) -> None:
    """Put the new table into the next state, and record one event for the networks that have changed."""
    if not networks:
        return
    before = "banned" if draft.state.bans.get(networks[0]) else "admitted"
    after = "banned" if table.get(networks[0]) else "admitted"
    if len(networks) == 1:
        draft.record(f"client {networks[0]}", before, after, cause)
    else:
        draft.record("clients", before, after, f"{join_some(networks, NAMED_MAX)}; {cause}")
    draft.bans = table
    draft.generation += 1
