"""Reads the tests and the computed backend names of haproxy.cfg that depend on a client's TLS server name.

Each of them can be evaluated for one client as HAProxy would do it. Each also lists the entries of `server_names` that
tell apart the clients which it treats differently, and says where those entries are only an approximation.
"""

import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gale.core.config.server_names import WILDCARD, server_name

Words = tuple[str, ...]

_SAMPLE = re.compile(r"req[._]ssl_sni(,lower)?(?:,map(?:_(str|end|dom))?\(([^(),]+)(?:,([^()]*))?\))?")
_COMPUTED = re.compile(r"([^%]*)%\[(req[._]ssl_sni[^\]]*)\]([^%]*)")
_HELLO_TYPES = ("req.ssl_hello_type", "req_ssl_hello_type")
_UNSUPPORTED = "gale matches whole server names and their domains: write the rule with -i NAME or -m end .DOMAIN"


class Hello(NamedTuple):
    """A Hello is what a client's first bytes show. `name` is in lower case, and empty if the client sends none."""

    name: str = ""
    is_tls: bool = True

    @classmethod
    def matching(cls, entry: str) -> "Hello":
        """Return a client that matches this entry of `server_names`, and no more specific one."""
        return cls(entry.replace("*", "\0"))


def reads_hello(sample: str) -> bool:
    return sample in _HELLO_TYPES or sample.startswith(("req.ssl_sni", "req_ssl_sni"))


def is_computed_from_name(backend: str) -> bool:
    return _COMPUTED.fullmatch(backend) is not None


class _Patterns:
    """_Patterns holds the patterns of an ACL or the keys of a map, and one of the methods "str", "end" and "dom"."""

    def __init__(self, method: str, patterns: Iterable[str]) -> None:
        self._method = method
        self._positions: dict[str, int] = {}
        for position, pattern in enumerate(patterns):
            self._positions.setdefault(pattern.strip(".") if method == "dom" else pattern, position)

    def first(self, text: str) -> int | None:
        """Return the position of the first pattern that matches, if there is one."""
        parts: Iterable[str] = (text,)
        if self._method == "end":
            parts = (text[start:] for start in range(len(text)))
        elif self._method == "dom":
            labels = text.split(".")
            parts = (".".join(labels[start:end]) for end in range(len(labels) + 1) for start in range(end))
        return min((self._positions[part] for part in parts if part in self._positions), default=None)

    def as_server_names(self) -> tuple[list[str], list[str]]:
        """Return the entries of `server_names` that come closest to the patterns, and advice on how they differ."""
        names: list[str] = []
        unusable, partial = [], []
        for pattern in self._positions:
            is_domain = self._method == "end" and pattern.startswith(".")
            name = pattern[1:] if is_domain else pattern
            if not _is_plain_name(name) or (self._method != "str" and not _is_plain_name(f"a.{name}")):
                unusable.append(pattern[:80])
                continue
            names += [] if is_domain else [name]
            names += [] if self._method == "str" else [WILDCARD + name]
            partial += [] if is_domain or self._method == "str" else [name]
        advice = []
        if unusable:
            advice.append(
                f"{_first_of(unusable)} is left out: HAProxy compares it literally, and gale matches only host names,"
                " whatever their case"
            )
        if partial:
            others = "end in the same letters" if self._method == "end" else "only contain it"
            advice.append(f"gale matches {_first_of(partial)} and the names below it, but not names that {others}")
        return names, advice


def _is_plain_name(text: str) -> bool:
    try:
        return server_name(text) == text and not text.startswith(WILDCARD)
    except ValueError:
        return False


def _first_of(texts: Sequence[str]) -> str:
    return texts[0] + (f" (like {len(texts) - 1} more)" if len(texts) > 1 else "")


@dataclass(frozen=True, slots=True)
class NameExpression:
    """A NameExpression is a test or a computed backend name.

    `evaluate` returns the backend's name, or any text for a test that holds. An empty text means no backend, or false.
    """

    evaluate: Callable[[Hello], str]
    names: Sequence[str] = ()  # These are entries of `server_names`.
    differences: Sequence[str] = ()
    only_for_names: bool = False  # It is false for every client that matches none of `names`.


class NameReader:
    """A NameReader parses each expression of a configuration once. Its methods raise ValueError with advice.

    `read_file` returns the text of a file that the configuration refers to, and `backends` has the backends' names.
    """

    def __init__(self, read_file: Callable[[str], str], backends: Collection[str]) -> None:
        self._read_file = read_file
        self._backends = backends
        self._known: dict[Words | str, NameExpression] = {}

    def test(self, words: Words) -> NameExpression:
        """Return the test of one line of an ACL, whose first word satisfies `reads_hello`."""
        if words not in self._known:
            self._known[words] = self._test(words)
        return self._known[words]

    def backend(self, text: str) -> NameExpression:
        """Return the argument of a `use_backend` that satisfies `is_computed_from_name`."""
        if text not in self._known:
            self._known[text] = self._backend(text)
        return self._known[text]

    def _test(self, words: Words) -> NameExpression:
        method, ignores_case, values = self._options(deque(words[1:]))
        if words[0] in _HELLO_TYPES:
            if method != "found" and values not in (["1"], ["eq", "1"], ["gt", "0"]):
                raise ValueError("gale can tell only whether a connection begins with a ClientHello")
            return NameExpression(lambda hello: "true" if hello.is_tls else "")
        sample, is_mapped = self._sample(words[0])
        if method == "found":
            return sample
        if method not in ("str", "end", "dom"):
            raise ValueError(_UNSUPPORTED)
        patterns = _Patterns(method, map(str.lower, values) if ignores_case else values)

        def evaluate(hello: Hello) -> str:
            value = sample.evaluate(hello)
            return value if patterns.first(value.lower() if ignores_case else value) is not None else ""

        if is_mapped:
            return NameExpression(evaluate, sample.names, sample.differences)
        names, differences = patterns.as_server_names()
        return NameExpression(evaluate, names, differences, only_for_names=not differences)

    def _options(self, words: deque[str]) -> tuple[str, bool, list[str]]:
        """Return the method of a test, whether it ignores case, and its patterns, including those in files."""
        method, ignores_case, values = "str", False, list[str]()
        while words and words[0].startswith("-") and (flag := words.popleft()) != "--":
            argument = words.popleft() if flag in ("-f", "-m", "-u") and words else ""
            if flag == "-f":
                # HAProxy loads a file with the flags that precede it, so a later -i does not apply to it.
                if "-i" in words and not ignores_case:
                    raise ValueError("write -i before -f, and import again")
                values += self._lines(argument)
            elif flag == "-m":
                method = argument
            elif flag == "-i":
                ignores_case = True
            elif flag not in ("-n", "-u"):
                raise ValueError(_UNSUPPORTED)
        return method, ignores_case, [*values, *words]

    def _sample(self, text: str) -> tuple[NameExpression, bool]:
        """Return a sample with its converters, and whether one of those is a map."""
        match = _SAMPLE.fullmatch(text)
        if match is None:
            raise ValueError(f"{_UNSUPPORTED}, or with one of lower, map, map_str, map_end and map_dom")
        _, method, file, default = match.groups()
        if not file:
            return NameExpression(lambda hello: hello.name), False
        rows = [(*line.split(maxsplit=1), "") for line in self._lines(file)]
        keys = _Patterns(method or "str", (row[0] for row in rows))

        def evaluate(hello: Hello) -> str:
            position = keys.first(hello.name)
            return rows[position][1] if position is not None else (hello.name and default) or ""

        return NameExpression(evaluate, *keys.as_server_names()), True

    def _backend(self, text: str) -> NameExpression:
        match = _COMPUTED.fullmatch(text)
        assert match
        prefix, suffix = match[1], match[3]
        sample, is_mapped = self._sample(match[2])

        def evaluate(hello: Hello) -> str:
            value = sample.evaluate(hello)
            return name if value and (name := prefix + value + suffix) in self._backends else ""

        if is_mapped:
            return NameExpression(evaluate, sample.names, sample.differences)
        names = (name.removeprefix(prefix).removesuffix(suffix) for name in self._backends)
        return NameExpression(evaluate, [name for name in names if _is_plain_name(name) and evaluate(Hello(name))])

    def _lines(self, file: str) -> Iterator[str]:
        lines = (line.strip() for line in self._read_file(file).split("\n"))
        return (line for line in lines if line and not line.startswith("#"))
