"""Chooses the API server to ask next, and how long to wait after failures."""

import random
from collections.abc import Sequence

FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 8.0
RETRY_AFTER_MAX_S = 300.0


class ServerRotation:
    """Each server has its own exponential back-off, so a failed one does not delay the others."""

    def __init__(self, servers: Sequence[str]) -> None:
        self._due_s = dict.fromkeys(servers, 0.0)
        self._pause_s = dict.fromkeys(servers, FIRST_PAUSE_S)
        self.server = servers[0]

    def worked(self) -> None:
        self._pause_s[self.server] = FIRST_PAUSE_S

    def failed(self, now_s: float, retry_after_s: float = 0) -> float:
        """Move on to the server that is due first, and return how long to wait before asking it."""
        pause_s = self._pause_s[self.server]
        self._pause_s[self.server] = min(2 * pause_s, LONGEST_PAUSE_S)
        self._due_s[self.server] = now_s + max(pause_s * random.uniform(1, 1.2), min(retry_after_s, RETRY_AFTER_MAX_S))
        self.server = min(self._due_s, key=self._due_s.__getitem__)
        return max(FIRST_PAUSE_S, self._due_s[self.server] - now_s)
