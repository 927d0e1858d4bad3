"""Computes the delay before a retry, by exponential backoff with jitter.

Without jitter, a thousand nodes that lost the same load balancer would all reconnect at the same moment.
"""


def backoff_s(attempt: int, chance: float, first_s: float = 0.2, most_s: float = 5.0) -> float:
    """Return the seconds to wait before retry number `attempt`, from 0. `chance` is a random number in [0, 1)."""
    longest_s = min(most_s, first_s * 2.0 ** min(attempt, 16))
    return longest_s * (0.1 + 0.9 * chance)
