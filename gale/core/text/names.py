"""Defines which names are valid for nodes, services and operators."""

import re

NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z"
_NAME = re.compile(NAME_PATTERN)


def is_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def is_node_name(text: str) -> bool:
    """Return whether a node may be called so. One without a name of its own goes by its address, also in IPv6."""
    return is_name(text) or (":" in text and re.fullmatch(r"[0-9a-f:]{2,39}", text) is not None)
