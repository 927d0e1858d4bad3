"""Recognises what released versions of gale send only as a sentence.

Since 0.6, a refusal carries its `ErrorKind` beside its text. Versions 0.2 to 0.5 send none, and look for the words
below in what they receive. So these words must stay in the messages, and no other module may search for them.
"""

from gale.core.status.problems import LOADING
from gale.errors import REVOKED as REVOKED
from gale.errors import ErrorKind

TRY_AGAIN = "try again"
STILL_CONNECTED = "leaves after its last connection; repeat this command then"


def kind_of_refusal(sent_kind: str, text: str) -> ErrorKind:
    """Return the kind that a peer has sent with its refusal, or derive it from the text if the peer has sent none."""
    if sent_kind:
        return next((kind for kind in ErrorKind if kind == sent_kind), ErrorKind.OTHER)
    if REVOKED in text:
        return ErrorKind.REVOKED
    return ErrorKind.TRY_AGAIN if TRY_AGAIN in text else ErrorKind.OTHER


def is_loading(problem: str) -> bool:
    """Return whether a load balancer's problem is only that it loads new programs. Every version sends this as text."""
    return problem == LOADING


def is_still_connected(difference: str) -> bool:
    """Return whether a line of RemoveNode's response says that the node stays. Every version sends this as text."""
    return difference.endswith(STILL_CONNECTED)
