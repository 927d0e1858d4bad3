"""Defines how a configuration names servers by host name. gale/core/dns/ turns those names into nodes and members."""

import re

from gale.core.config.keys import string

DNS_PREFIX = "dns+"
"""A member that begins with this is a host name. It needs a mark, because a node's name may contain dots too."""

HOSTNAMES_MAX = 1_000  # All owners together may use this many different host names.


def host_name(value: object) -> str:
    """Read a server's host name, and return it in lower case."""
    text = string(value)
    if re.fullmatch(r"[0-9.]+|.*:.*:.*", text):
        raise ValueError('an address is not a host name: write a name such as "db.example.com"')
    labels = text.removesuffix(".").split(".")
    if len(text) > 253 or not all(re.fullmatch(r"(?a)\w([\w-]{0,61}\w)?", label) for label in labels):
        raise ValueError('not a host name; write e.g. "db.example.com", without a port')
    if labels[-1].lower() == "localhost":
        raise ValueError("load balancers reach nodes over the network: write a name that the node has there")
    return text.lower()
