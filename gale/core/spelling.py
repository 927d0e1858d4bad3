"""Suggests what somebody meant by a key or a table that does not exist. All files, options and calls share this."""

from collections.abc import Collection
from difflib import get_close_matches

UNKNOWN_KEY = "unknown key"
NONE_IS_CLOSE = f"{UNKNOWN_KEY}: the keys here are"
LONGEST = 64  # characters that are compared
# What other load balancers call the things that gale has a key for.
_SYNONYMS = {
    "address": ("ip", "host", "hostname"),
    "addresses": ("ip", "ips", "vip", "bind"),
    "public": ("address", "ip", "vip"),
    "ip": ("address",),
    "node": ("server", "servers", "backend", "backends", "real_server"),
    "nodes": ("server", "servers", "backend", "backends", "members"),
    "floating_address": ("vip", "virtual_ip"),
    "balance": ("algorithm", "scheduler"),
}


def closest(word: str, known: Collection[str]) -> str:
    """Return the known word that was probably meant, or an empty string."""
    word = word[:LONGEST].lower().replace("-", "_").strip()
    if found := [each for each in known if each == word or word in _SYNONYMS.get(each, ())]:
        return found[0]
    if found := get_close_matches(word, known, 1, cutoff=0.7):
        return found[0]
    parts = set(word.split("_"))  # "port" for "clients_port", or "timeout_ms" for "timeout"
    found = [each for each in known if parts <= set(each.split("_")) or parts >= set(each.split("_"))]
    return found[0] if len(found) == 1 else ""


def unknown_key(word: str, known: Collection[str]) -> str:
    """Return the rule that an unknown key breaks. It names the closest key, or lists all if none is close."""
    if meant := closest(word, known):
        return f"{UNKNOWN_KEY}: did you mean {meant}?"
    return f"{NONE_IS_CLOSE} {', '.join(known)}"
