"""Hides the parts of a configuration that may be secrets, wherever gale shows it to people.

Those parts are a URL's login and query, the values of headers, a command's arguments, what a check sends, passwords,
and private keys. `conceal` hides what only some people may see: digests of those parts, and clients' addresses.
"""

import hmac
import re
from collections.abc import Sequence

REDACTED = "***"
CLIENT_LISTS = ("allow", "deny", "exempt_clients")

_LOGIN = re.compile(r"(?<=//)(?:[^/]*|[^/]*:\S*)@|^[^/\s]+:[^/\s]+@")
_QUERY = re.compile(r"([?#]).+")
_COMMAND_KEYS = ("command", "weight_command", "check", "health", "local_check")
_SECRET_KEYS = ("key", "private_key", "password", "send", "send_hex")
# Releases before 0.5.0 have written checks into events and into the history in these forms.
_RECORDED_COMMAND = re.compile(r"((?:check|->) command [^\s=]++)(?! \*\*\*| #[0-9a-f]{12}).*?( #[0-9a-f]{12}|$)")
_RECORDED_QUERY = re.compile(r"((?:check|->) http [^\s?]*\?)\S*")
_HASH_FIELDS = ("hash", "config_hash", "before", "after")
_HASH = re.compile(r"\b[0-9a-f]{16}\b")
_DIGEST = re.compile(r"(?<=#)[0-9a-f]{12,16}\b")
_DIGEST_OR_ITS_START = re.compile(r"(?<= #)[0-9a-f]{1,16}\b")
_ABOUT_CLIENTS = re.compile(rf"(?:\b(?:{'|'.join(CLIENT_LISTS)})\b|^why |revision \d[^:;]*: ).*", re.DOTALL)
"""Addresses may be clients' after the key of a list, and in the reason that an operator gave for a revision."""
_ADDRESS = re.compile(r"\b\d+\.\d+\.[\d./]*|(?<![\w:])[0-9a-f]*:[0-9a-f]*:[0-9a-f:./]*", re.IGNORECASE)


def redact_url(url: str) -> str:
    """Return a URL or a path without its login and its query."""
    return _QUERY.sub(rf"\1{REDACTED}", _LOGIN.sub(f"{REDACTED}@", url, count=1))


def program_of(command: Sequence[str]) -> str:
    """Return the name of a command's program. A whole command line that was written as one word loses its arguments."""
    program, *rest = re.split(r"[\s=]", command[0], maxsplit=1)
    return f"{program} {REDACTED}" if rest else program


def redact_command(command: Sequence[str]) -> tuple[str, ...]:
    """Return a command without its arguments."""
    if not command:
        return ()
    program = program_of(command)
    return (program, REDACTED) if len(command) > 1 else (program,)


def redact_value(key: str, value: object) -> object:
    """Return the value of a key such as "service[0].check.http" without its secrets, for a message.

    The value may be of any type, because it is usually one that was refused.
    """
    path = re.findall(r"\w+", key)
    name = next((part for part in reversed(path) if not part.isdecimal()), "")
    if "address_command" in path:
        name = "command"
    if isinstance(value, dict) and "command" not in name and name != "http":
        return {inner: redact_value(f"{key}.{inner}", item) for inner, item in value.items()}
    if (
        isinstance(value, dict)
        or "headers" in path
        or name in _SECRET_KEYS
        or ("command" in name and key.endswith("]"))
    ):
        return REDACTED
    if isinstance(value, list | tuple):
        if name in _COMMAND_KEYS and value and isinstance(value[0], str):
            return [redact_url(word) for word in redact_command(value)]
        return [redact_value(f"{key}[0]", item) for item in value]
    if not isinstance(value, str):
        return value
    if name == "steps":  # It was probably meant to be sent.
        return REDACTED
    if name == "http" or "://" in value:
        value = redact_url(value)
    return program_of([value]) if name in _COMMAND_KEYS else value


def redact_record(text: str) -> str:
    """Return the text of an event or a revision without the secrets that an earlier release has written into it."""
    return _RECORDED_QUERY.sub(rf"\1{REDACTED}", _RECORDED_COMMAND.sub(rf"\1 {REDACTED}\2", text))


def conceal(name: str, text: str, key: bytes, with_clients: bool) -> str:
    """Return the text of the field `name` for somebody who may not read secrets. The text may have been cut off.

    A check's digest and a configuration's hash would let them test guesses of a password. Both are hashed again with
    `key`, so that equal ones still look equal. They cannot be keyed where they are computed, because all releases must
    agree on them.
    """

    def keyed(digest: re.Match[str]) -> str:
        return hmac.digest(key, digest[0].encode(), "sha256").hex()[: len(digest[0])]

    if "#" in text:
        text = (_DIGEST_OR_ITS_START if REDACTED in text else _DIGEST).sub(keyed, text)
    if name in _HASH_FIELDS or "hash " in text:
        text = _HASH.sub(keyed, text)
    if not with_clients and (about := _ABOUT_CLIENTS.search(f"{name} {text}")):
        start = max(0, about.start() - len(name) - 1)
        text = text[:start] + _ADDRESS.sub(REDACTED, text[start:])
    return text
