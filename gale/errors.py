"""Defines the errors that gale raises on purpose.

Each text is one line that says what was wrong, where, and what would be right.

GaleError
├── ConfigError      a configuration file or an option is wrong; nothing was started       exit code 2
├── HostError        this machine lacks something: root, BPF, bcc, an interface, a port    exit code 1
├── DataplaneError   the kernel refused a program, a map write or an attachment            exit code 1
├── ConsensusError   a proposal ended without an outcome: no quorum, or a timeout          exit code 1
├── RemoteError      another process refused a request                                     exit code 1
│   ├── RefusedError   it understood the request and changed nothing
│   ├── UnknownCallError   it runs another version, which does not know the request
│   └── NoAnswerError   it did not respond: no connection, or a timeout                    exit code 3
│       └── NotUpError     nothing listens there, or it is silent: it may still be starting
└── LabError         the namespace lab cannot do what was asked                            exit code 1

The command line prints the text on standard error and exits with the code.
"""

from enum import StrEnum

REVOKED = "its certificate is revoked"  # Callers recognise a removal by these words (gale/net/released_texts.py).


class ErrorKind(StrEnum):
    """An ErrorKind tells code what has gone wrong, so that it never searches an error's text.

    A load balancer sends the value with each refusal, so the values must not change.
    """

    OTHER = "other"
    TRY_AGAIN = "try-again"  # The request has changed nothing, and the cause passes by itself.
    NO_QUORUM = "no-quorum"  # The request has changed nothing, because the quorum has been gone for a while.
    REVOKED = "revoked"  # The caller's certificate is revoked.
    CERTIFICATE = "certificate"  # One side does not accept the other's certificate for another reason.
    NOT_LISTENING = "not-listening"  # The machine is up, but refuses the connection.


class GaleError(Exception):
    """A GaleError is an expected failure, whose text is written for operators.

    The text is "summary: remedy". Pass the remedy separately if a caller needs the summary by itself, so that it does
    not have to take the sentence apart. An error is `temporary` if the same request may succeed a moment later.
    """

    exit_code = 1

    def __init__(
        self, summary: str = "", *, remedy: str = "", temporary: bool = False, kind: ErrorKind = ErrorKind.OTHER
    ) -> None:
        super().__init__(f"{summary}: {remedy}" if remedy else summary)
        self.summary = summary
        self.remedy = remedy
        self.kind = kind
        self.temporary = temporary or kind is ErrorKind.TRY_AGAIN


class ConfigError(GaleError):
    """A configuration file or an option is wrong. Nothing was started."""

    exit_code = 2


class HostError(GaleError):
    """This machine lacks something that gale needs, such as root, BPF, BCC, an interface or a free port."""


class DataplaneError(GaleError):
    """The kernel refused a program, a map write or an attachment."""


class ConsensusError(GaleError):
    """The outcome of a proposal is unknown, because there was no quorum or it timed out."""


class RemoteError(GaleError):
    """A request to another process has failed."""


class RefusedError(RemoteError):
    """The other process has understood the request and refused it. It has changed nothing."""

    def __init__(self, reason: str, *, server: str = "", kind: ErrorKind = ErrorKind.OTHER) -> None:
        super().__init__(f"{server}: {reason}" if server else reason, kind=kind)
        self.reason = reason


class UnknownCallError(RemoteError):
    """The other process runs another version, which does not know the request."""


class NoAnswerError(RemoteError):
    """The other process did not respond: the connection failed, or the request timed out."""

    exit_code = 3


class NotUpError(NoAnswerError):
    """Nothing listens at the address, or the process is silent. It may still be starting."""


class LabError(GaleError):
    """The namespace lab cannot do what was asked."""
