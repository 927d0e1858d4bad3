"""Suggests what somebody meant by a key or a table that does not exist. All files, options and calls share this."""

from collections.abc import Collection
from difflib import get_close_matches

UNKNOWN_KEY = "unknown key"
NONE_IS_CLOSE = f"{UNKNOWN_KEY}: the keys here are"
LONGEST = 64  # Only this many characters of a word are compared.
# These are other load balancers' words for the things that gale has a key for.
_SYNONYMS = {
    "address": ("ip", "host", "hostname"),
    "addresses": ("ip", "ips", "vip", "bind"),
    "public": ("address", "ip", "vip"),
    "ip": ("address",),
    "node": ("server", "servers", "backend", "backends", "real_server"),
    "nodes": ("server", "servers", "backend", "backends", "members"),
    "floating_address": ("vip", "virtual_ip"),
    "balance": ("algorithm", "scheduler"),
    "max_connections": ("maxconn", "maxconns", "max_conn", "max_conns", "uthreshold"),
    "client_max_connections": ("conn_cur", "limit_conn"),
    "client_max_rate": ("conn_rate", "rate_limit"),
}


def closest(word: str, known: Collection[str]) -> str:
    """Return the known word that was probably meant, or an empty string."""
    word = word[:LONGEST].lower().replace("-", "_").strip()
    if matches := [candidate for candidate in known if candidate == word or word in _SYNONYMS.get(candidate, ())]:
        return matches[0]
    if matches := get_close_matches(word, known, 1, cutoff=0.7):
        return matches[0]
    parts = set(word.split("_"))  # This finds "clients_port" for "port", and "timeout" for "timeout_ms".
    matches = [
        candidate for candidate in known if parts <= set(candidate.split("_")) or parts >= set(candidate.split("_"))
    ]
    return matches[0] if len(matches) == 1 else ""


def unknown_key(word: str, known: Collection[str]) -> str:
    """Return the rule that an unknown key breaks. It names the closest key, or lists all if none is close."""
    if meant := closest(word, known):
        return f"{UNKNOWN_KEY}: did you mean {meant}?"
    return f"{NONE_IS_CLOSE} {', '.join(known)}"
