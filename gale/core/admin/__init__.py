"""Applies operators' commands, such as drains, bans and the tokens with which machines join."""
