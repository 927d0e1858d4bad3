"""Turns stored events into sentences, and redacts them before they are shown.

An event's texts are part of the replicated state, so they can never change, and some are terse. They are reworded here,
when they are shown. An event that no pattern fits, such as one from a later version, still gets a plain sentence.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace

from gale.core.state.cluster_state import Transition
from gale.core.status.names import with_names
from gale.core.text.redaction import redact_record

_CHANGES = (
    # The pattern matches "SUBJECT|BEFORE|AFTER", and the first one that fits is used.
    (r"node (\S+)\|weight (\d+)\|weight (\d+)", r"The weight of node \1 changed from \2 to \3"),
    (r"node (\S+)\|node (\S+)\|.*", r"Node \2 was renamed to \1"),
    (r"node (\S+)\|.*\|\w+, to be drained", r"Node \1 will stay drained when it returns"),
    (r"node (\S+)\|\w+, to be drained\|.*", r"Node \1 will no longer stay drained"),
    (r"node (\S+)\|\w+, keeps its connections\|.*", r"Node \1 lost its open connections"),
    (r"((?:node|member) \S+)\|.*\|routing", r"\1 is healthy"),
    (r"((?:node|member) \S+)\|.*\|(joining|draining)", r"\1 is \2"),
    (r"((?:node|member) \S+)\|.*\|(failed|left)", r"\1 has \2"),
    (r"(load balancer \S+)\|unknown\|alive", r"\1 has joined"),
    (r"(load balancer \S+)\|dead\|alive", r"\1 is reachable again"),
    (r"(load balancer \S+)\|alive\|alive", r"\1 is running"),
    (r"(load balancer \S+)\|.*\|dead", r"\1 is unreachable"),
    (r"(load balancer \S+)\|.*\|holds addresses", r"\1 may hold floating addresses again"),
    (r"(load balancer \S+)\|.*\|(joining|leaving)", r"\1 is \2"),
    (r"(load balancer \S+)\|.*\|voter", r"\1 now votes"),
    (r"leader\|.*\|to be (.*)", r"The leader was asked to hand over to \1"),
    (r"leader\|to be .*\|(.*)", r"Load balancer \1 is still the leader"),
    (r"leader\|.*\|(.*)", r"Load balancer \1 is the leader"),
    (r"members\|.*\|(.*)", r"The load balancers are now \1"),
    (r"quorum\|.*\|lost", "There is no quorum"),
    (r"quorum\|stalled\|present", "The disks have caught up"),
    (r"quorum\|.*\|present", "The quorum is back"),
    (r"address (\S+)\|.*\|served by (.*)", r"Nobody answered for floating address \1, so \2 took it over"),
    (r"address (\S+)\|.*\|to be (.*)", r"Floating address \1 is about to move to \2"),
    (r"address (\S+)\|to be .*\|(.*)", r"Floating address \1 stays at \2"),
    (r"address (\S+)\|(.*)\|\2", r"Floating address \1 stays at \2"),
    (r"address (\S+)\|.*\|none", r"Floating address \1 was released"),
    (r"address (\S+)\|none\|(.*)", r"Floating address \1 was given to \2"),
    (r"address (\S+)\|(.*)\|(.*)", r"Floating address \1 moved from \2 to \3"),
    (r"reference configuration\|.*\|(.*)", r"The configuration from lb.toml now has the hash \1"),
    (r"flows\|(.*)\|killed", r"Flows were killed (\1)"),
    (r"(client \S+)\|packets(.*)\|captured", r"Packets of \1\2 were captured"),
    (r"\w+\|(packets.*)\|captured", r"\1 were captured"),
    (r"clients\|.*\|(\w+)", r"Several clients were \1"),
    (r"key of (node \S+)\|.*\|invited", r"\1 was invited to the WireGuard network"),
    (r"key of (node \S+)\|.*\|new", r"\1 has a new WireGuard key"),
    (r"key of (node \S+)\|.*\|none", r"\1 was expelled from the WireGuard network"),
    (r"clock\|wrong\|set", "The cluster's time was corrected"),
    (r"floating_address (\S+)\|.*\|(added|removed|changed)", r"Floating address \1 was \2"),
    (r"(.*)\|none\|valid", r"\1 was created"),
    (r"(.*)\|.*\|(added|removed|changed|forgotten|banned.*|drained|admitted|revoked|used|restored)", r"\1 was \2"),
    (r"(.*)\|(.*)\|(.*)", r"\1 changed from \2 to \3"),
)
_CAUSES = (
    # The pattern matches the start of a cause. What follows it, such as an operator's reason, is kept.
    (r"(\d+) checks passed at", r"it passed \1 checks at"),
    (r"checks missed at", "it missed its checks at"),
    (r"first check, from", "its first check came from"),
    (r"says at (\S+) that it is about to stop", r"it told \1 that it is about to stop"),
    (r"says at (\S+) that it is not serving", r"\1 found that it is not serving"),
    (r"says at (\S+) that it goes on", r"it told \1 that it serves again"),
    (r"said goodbye to", "its gale-node stopped, and told"),
    (r"checks in at (\S+) again", r"it sends heartbeats to \1 again"),
    (r"answers (\S+) again", r"it answers \1 again"),
    (r"is (no longer in|in) ", r"it is \1 "),
    (r"is no member", "it is no longer on the list of load balancers"),
    (r"its check for (.*?) says up", r"its check for \1 passes"),
    (r"its check for (.*?) says down", r"its check for \1 fails"),
    (r"its check for (.*?) says drain", r"its check for \1 asks for a drain"),
    (r"it reported to load balancers that are none any more", "all load balancers that checked it were removed"),
    (r"announced itself anew", "its version or configuration has changed"),
    (r"announced itself", "it has announced itself"),
    (r"the leader found it", "the leader has contact with it"),
    (r"the leader lost it", "the leader has lost contact with it"),
    (r"it stops", "gale-lb is stopping on the previously active machine"),
    (r"it starts$", "gale-lb is starting on the previously active machine"),
    (r"it is drained", "the previously active machine is drained"),
    (r"it was replaced", "the previously active machine was replaced"),
    (r"silent for", "the previously active machine was silent for"),
    (r"revision (\d+), of operator", r"an operator made revision \1"),
    (r"revision (\d+), of ([^:;]+)", r"revision \1 changed the entries of \2"),
    (r"(\S+ \S+ at \S+) gets a certificate", r"\1 got a certificate"),
    (r"no load balancer says any more that its ports merely refuse new connections", "it is dead or answers wrongly"),
    (r"an operator ended its draining", "an operator undrained it"),
    (r"an operator bans", "an operator banned"),
    (r"an operator expels", "an operator expelled"),
    (r"an operator sets its weight", "an operator set it"),
    (r"an operator gives", "an operator gave"),
    (r"an operator asks for it", "an operator requested it"),
    (r"an operator runs", "an operator ran"),
    (r"an operator ends them", "an operator killed them"),
    (r"an operator's ban,", "an operator banned it"),
    (r"an operator (create|invite|move|remove|restore|revoke)s", r"an operator \1d"),
    (r"an operator (drain|lift|recover)s", r"an operator \1ed"),
)
_OPERATORS_ACTION = re.compile(r"an operator (\w+) (?:it|them)\b")
_ABOUT_LOAD_BALANCERS = re.compile(r"(?:load balancer|address) \S+|leader|members")
_OPERATORS_REASON = re.compile("an operator (?:drains|bans) it(?:: (.*))?", re.DOTALL)

FOR_READERS = "the details need a reader's or an operator's certificate"


def describe_event(subject: str, before: str, after: str, cause: str, names: Mapping[str, str] | None = None) -> str:
    """Return one sentence that says what has happened, and why. `names` has those of load balancers, by address."""
    change, cause = _reworded(f"{subject}|{before}|{after}", _CHANGES, "$"), describe_cause(cause, names or {})
    if names and _ABOUT_LOAD_BALANCERS.fullmatch(subject):
        change = with_names(change, names)
    sentence = f"{change}: {cause}" if cause else change
    if (action := _OPERATORS_ACTION.match(cause)) and re.search(rf" (?:was|were) {action[1]}\b", change):
        sentence = f"{change} by an operator{cause[action.end() :]}"  # The cause would only repeat the verb.
    return f"{sentence[0].upper()}{sentence[1:].removesuffix('.')}."


def describe_cause(cause: str, names: Mapping[str, str]) -> str:
    """Reword a stored cause up to its first colon. An operator or a server may have written the rest."""
    own_words, colon, reason = cause.partition(": ")
    return with_names(_reworded(own_words, _CAUSES), names) + colon + reason


def _reworded(text: str, rules: Sequence[tuple[str, str]], end: str = "") -> str:
    for pattern, replacement in rules:
        if match := re.match(pattern + end, text, re.DOTALL):
            return match.expand(replacement) + text[match.end() :]
    return text


def operators_reasons(events: Sequence[Transition]) -> dict[str, str]:
    """Return what operators gave as --why for the latest drain or ban of each node, while the events still have it."""
    return {
        event.subject.removeprefix("node "): match[1] or ""
        for event in events
        if event.subject.startswith("node ") and (match := _OPERATORS_REASON.fullmatch(event.cause))
    }


def lost_at_ms(events: Sequence[Transition], load_balancer: str) -> int | None:
    """Return when the leader lost contact with a load balancer, or None if the events do not say so.

    A recovery records the others as dead too, but they may have been gone for days by then.
    """
    subject = f"load balancer {load_balancer}"
    changes = (event for event in reversed(events) if event.subject == subject and event.after in ("alive", "dead"))
    latest = next(changes, None)
    return latest.time_ms if latest and latest.after == "dead" and not latest.cause.startswith("an operator") else None


def redact_event(event: Transition, *, with_clients: bool) -> Transition:
    """Return the event as it may be shown. One about clients keeps its place in the sequence, but not its details."""
    kind = event.subject.partition(" ")[0]
    if not with_clients and kind in ("client", "clients"):
        return replace(event, subject="clients", cause=FOR_READERS, who="")
    if not with_clients and kind == "flows":
        return replace(event, before=event.before.partition(" ")[0], cause=FOR_READERS)
    return replace(event, cause=redact_record(event.cause))
