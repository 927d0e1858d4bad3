"""The errors that gale raises on purpose. Each text is one line: what was wrong, where, and what would be right.

GaleError
├── ConfigError      a configuration file or an option is wrong; nothing was started       exit code 2
├── HostError        this machine lacks something: root, BPF, bcc, an interface, a port    exit code 1
├── DataplaneError   the kernel refused a program, a map write or an attachment            exit code 1
├── ConsensusError   a proposal ended without an outcome: no quorum, or a timeout          exit code 1
├── RemoteError      another process refused a request                                     exit code 1
│   ├── RefusedError   it has understood the request, and changed nothing
│   ├── UnknownCallError   it does not know the request: its version is another one
│   └── NoAnswerError   it did not answer: no connection, or a timeout                     exit code 3
│       └── NotUpError     nothing listens there, or it is silent: it may still be starting
└── LabError         the namespace lab cannot do what was asked                            exit code 1

The command line prints the text on standard error and exits with the code.
"""


class GaleError(Exception):
    """A GaleError is an expected failure, whose text is written for operators.

    The text is "summary: remedy". Pass the remedy separately if a caller needs the summary by itself, so that it does
    not have to take the sentence apart.
    """

    exit_code = 1

    def __init__(self, summary: str = "", *, remedy: str = "") -> None:
        super().__init__(f"{summary}: {remedy}" if remedy else summary)
        self.summary = summary
        self.remedy = remedy


class ConfigError(GaleError):
    exit_code = 2


class HostError(GaleError):
    pass


class DataplaneError(GaleError):
    pass


class ConsensusError(GaleError):
    pass


class RemoteError(GaleError):
    pass


class RefusedError(RemoteError):
    """The other process has understood the request and refused it. It has changed nothing."""

    def __init__(self, reason: str, *, server: str = "") -> None:
        super().__init__(f"{server}: {reason}" if server else reason)
        self.reason = reason


class UnknownCallError(RemoteError):
    pass


class NoAnswerError(RemoteError):
    exit_code = 3


class NotUpError(NoAnswerError):
    pass


class LabError(GaleError):
    pass
