"""Gives load balancers the names that people see. JSON, metrics and the replicated state keep their Raft addresses."""

import re
from collections import Counter
from collections.abc import Collection, Mapping

from gale.core.text.names import is_name

RAFT_ADDRESS = re.compile(r"(?<![\w.'])\d{1,3}(?:\.\d{1,3}){3}:\d+\b")
"""An address in quotes is not matched, because that is how a message repeats the user's input."""
_LIST_IN_FILE = re.compile(r"\bit (?:lists|does not list) ")


def short_names(host_names: Mapping[str, str]) -> dict[str, str]:
    """Map the address of each load balancer to its host name without the domain, or to itself if that is not unique."""
    names = {address: _without_domain(name) for address, name in host_names.items()}
    counts = Counter(names.values())
    return {address: name if is_name(name) and counts[name] == 1 else address for address, name in names.items()}


def without_replaced(host_names: Mapping[str, str], current: Collection[str]) -> dict[str, str]:
    """Leave out each former load balancer whose name a current one has, so that the name stays unique."""
    taken = {_without_domain(name) for address, name in host_names.items() if address in current}
    return {
        address: name
        for address, name in host_names.items()
        if address in current or _without_domain(name) not in taken
    }


def with_names(text: str, names: Mapping[str, str]) -> str:
    """Replace the Raft addresses in one of gale's own texts by `names`. Never pass a text that a user has written.

    Where a message compares the lists in lb.toml, it keeps the addresses, because the operator has to edit those.
    """
    end = match.start() if (match := _LIST_IN_FILE.search(text)) else len(text)
    return RAFT_ADDRESS.sub(lambda found: names.get(found[0], found[0]), text[:end]) + text[end:]


def _without_domain(host_name: str) -> str:
    return host_name.partition(".")[0]
