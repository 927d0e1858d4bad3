"""Splits large responses of the management API into pages, for every call whose request has `page_size`.

The first request builds the whole response, and its pages are cached for a while. All pages therefore describe the same
moment, even while the cluster changes.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from typing import Any

from gale.core.steps import Steps
from gale.rpc.calls import Call, InvalidRequestError, Method
from gale.runtime.runner import run_steps

PAGE_BYTES = 1 << 20
TEXT_PIECE = PAGE_BYTES // 4  # This counts characters, each of which takes up to four bytes.
LINES_BYTES = 3 << 20  # The lines in the response to a change may take this many bytes.
KEPT_S = 60.0  # A response is cached for this long after the last request for one of its pages.
KEPT_MAX = 16  # At most this many responses are cached.
KEPT_BYTES = 128 << 20


class Pages:
    """Pages caches the pages of the responses that callers are reading."""

    def __init__(self) -> None:
        # Each value has the pages, their size and their expiry timer. The oldest comes first.
        self._kept: dict[str, tuple[list[Any], int, asyncio.TimerHandle]] = {}

    def offered_by(self, name: str, method: Method) -> Method:
        """Wrap a method so that it supports pages.

        A page token works only for the method that issued it, so it cannot bypass that method's authorisation.
        """

        async def paged(request: Any, call: Call) -> Any:
            """Return the cached page that the token names, or else call the method and return its first page."""
            if request.page_token:
                key, _, number = request.page_token.partition(".")
                pages, size, _ = self._kept.get(name + key, ([], 0, None))
                if not (number.isdecimal() and len(number) < 10 and int(number) < len(pages)):
                    reason = "the page_token is unknown or has expired: ask this load balancer for the first page again"
                    raise InvalidRequestError(reason)
                self._keep(name + key, pages, size)
                return pages[int(number)]
            if not (entries := request.page_size):
                return await method(request, call)
            request.page_size = 0  # the method may pass the request on to the other load balancers
            answer = await method(request, call)
            pages = await run_steps(paginate(answer, entries))
            key = secrets.token_hex(16)
            for following, page in enumerate(pages[:-1], 1):
                page.next_page_token = f"{key}.{following}"
            if len(pages) > 1:
                self._keep(name + key, pages, answer.ByteSize() + 1_000 * len(pages))
            return pages[0]

        return paged

    def _keep(self, key: str, pages: list[Any], size: int) -> None:
        """Cache pages or renew their expiry, and evict the oldest responses if the cache is full."""
        self._drop(key)
        while self._kept and (
            len(self._kept) >= KEPT_MAX or size + sum(used for _, used, _ in self._kept.values()) > KEPT_BYTES
        ):
            self._drop(next(iter(self._kept)))
        self._kept[key] = pages, size, asyncio.get_running_loop().call_later(KEPT_S, self._drop, key)

    def _drop(self, key: str) -> None:
        if kept := self._kept.pop(key, None):
            kept[2].cancel()


def truncate_lines(lines: Sequence[str], most_bytes: int = LINES_BYTES) -> Sequence[str]:
    """Cut off the lines that describe a change, so that they fit into a response.

    That response has no pages, and it must not fail after the change is committed.
    """
    size = 0
    for count, line in enumerate(lines):
        if (size := size + len(line.encode()) + 8) > most_bytes:
            return [*lines[:count], f"and {len(lines) - count} more, which are too long to list"]
    return lines


def paginate(answer: Any, entries: int) -> Steps[list[Any]]:
    """Split a response into pages of at most `entries` list or map entries, and about PAGE_BYTES.

    Every page repeats the scalar fields. A long text continues on the next page. So does the part of one load balancer,
    and any entry that is larger than a page: it appears again, with the rest of its lists.
    """
    pages: list[Any] = []
    free_bytes = 0
    count = 0

    def reserve(size: int) -> None:
        nonlocal free_bytes, count
        if count and (size > free_bytes or count >= entries):
            start_page()
        free_bytes -= size + 8
        count += 1

    def start_page() -> None:
        nonlocal free_bytes, count
        pages.append(type(answer)(**head))
        free_bytes = PAGE_BYTES
        count = 0

    def copying(source: Any, target: Callable[[], Any]) -> Steps[None]:
        """Copy what `_single_fields` leaves out. `target` returns the counterpart of `source` on the last page."""
        for field, value in source.ListFields():
            if field.message_type and field.message_type.GetOptions().map_entry:
                for key in sorted(value):
                    entry = type(source)(**{field.name: {key: value[key]}})
                    reserve(entry.ByteSize())
                    target().MergeFrom(entry)
                    yield
            elif field.is_repeated:
                for item in value:
                    size = item.ByteSize() if field.message_type else len(str(item).encode())
                    if field.message_type and (size > PAGE_BYTES or "error" in field.message_type.fields_by_name):
                        yield from continuing(item, field.name, target)
                    else:
                        reserve(size)
                        getattr(target(), field.name).append(item)
                    yield
            elif _is_long(value):
                for start in range(0, len(value), TEXT_PIECE):
                    reserve(PAGE_BYTES)
                    setattr(target(), field.name, value[start : start + TEXT_PIECE])
                    yield

    def continuing(source: Any, name: str, parent: Callable[[], Any]) -> Steps[None]:
        """Copy one entry of the list `name`, which may extend over several pages."""
        copies: dict[int, Any] = {}

        def target() -> Any:
            if len(pages) not in copies:
                copies[len(pages)] = getattr(parent(), name).add(**_single_fields(source))
            return copies[len(pages)]

        yield from copying(source, target)
        if not copies:
            target()

    head = _single_fields(answer)
    start_page()
    yield from copying(answer, lambda: pages[-1])
    return pages


def _single_fields(message: Any) -> dict[str, Any]:
    return {field.name: value for field, value in message.ListFields() if not field.is_repeated and not _is_long(value)}


def _is_long(value: object) -> bool:
    return isinstance(value, str | bytes) and len(value) > TEXT_PIECE
