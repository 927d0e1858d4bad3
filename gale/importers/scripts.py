"""Works out how keepalived's scripts fare in the sandbox of gale-lb.service, and joins several into one command."""

import re
import shlex
from collections.abc import Iterator
from pathlib import PurePosixPath

from gale.core.config.check import ADDRESS
from gale.importers.machine import Machine

Words = tuple[str, ...]

SANDBOX = "gale-lb.service runs it as the user gale, who cannot write files, use sudo or see other users' processes"
NO_SHELL = "keepalived 2 passes words such as | and > to the program, whereas version 1 gave them to a shell"
_POLKIT = "allow it with a rule for polkit (docs/PAIR.md#scripts-that-start-a-service)"
_HIDDEN = ("/home/", "/root/", "/tmp/", "/var/tmp/", "/run/user/")
_SEES_PROCESSES = r"pgrep|pidof|ps|(?:kill|killall|pkill) +-(?:s *)?0|(?:ss|netstat) +-\w*p\w*|lsof|fuser"
_SEES_ADDRESSES = r"ip(?: +-\S+)* +(?:a|ad|add|addr|address)|ifconfig|hostname +-I"
_NEEDS_ROOT = (
    r"sudo|su|runuser|docker|podman|iptables|nft|mount|umount|reboot|shutdown|(?:kill|killall|pkill)(?! +-(?:s *)?0)"
    r"|(?:systemctl(?: +-\S+)*|service +\S+|/etc/init\.d/\S+) +(?:start|stop|restart|reload)"
)
_INTERPRETERS = r"(?:(?:ba|da|z)?sh|python[\d.]*|perl)"
_OPTIONS = r"""(?: +(?:[-\d$]\S*|"\$\S+|[A-Za-z_]\w*=\S*|[A-Z_]+))*"""
WRAPPERS = (
    rf"(?:(?:/\S*/)?(?:{_INTERPRETERS}|timeout|env|nice|ionice|chrt|taskset|nohup|setsid|stdbuf|time|busybox|exec"
    rf"""|flock{_OPTIONS} +/\S+){_OPTIONS} +["']?)*"""
)
"""This matches the programs in front of a command that only start it, with their options."""
_COMMAND_START = r"(?:^|[;&|(`{]|(?<!#)!|\b(?:if|then|else|do|while|until|exec|sudo) )[ \t]*"


def program_name(words: Words) -> str:
    return PurePosixPath(words[0]).name


def has_shell_syntax(words: Words) -> bool:
    return words[0] in ("[[", "exit", "if") or any(re.match(r"(&&?|\|\|?|;|<)$|[12&]?>", word) for word in words)


def runnable(words: Words, machine: Machine) -> Words:
    """Return the words that start a script. Like keepalived, this gives a file without "#!" to the shell."""
    program = machine.program(words[0])
    return ("/bin/sh", *words) if program and program.text and not program.text.startswith("#!") else words


def shell_text(words: Words) -> str:
    """Quote the words for a shell, in such a way that gale finds no placeholder in them either."""
    return shlex.join(words).replace(ADDRESS, f"{ADDRESS[0]}''{ADDRESS[1:]}")


def in_shell(text: str) -> Words:
    return ("/bin/sh", "-c", text)


def source_of(words: Words, machine: Machine) -> str:
    """Return a command line and the scripts that it starts, without comments and with numeric variables filled in."""
    texts, paths = [" ".join(words)], _programs(words, machine)
    for program in filter(None, map(machine.program, paths)):
        texts.append(re.sub(r"(?m)(^|\s)#.*", "", program.text))
        paths.extend(path for path in _started_by(texts[-1]) if path not in paths)
    source = "\n".join(texts)
    numbers = dict(re.findall(r"""\b(\w+)=["']?([0-9]{1,5})\b(?!\.)""", source))
    return re.sub(r"\$\{?(\w+)\}?", lambda use: numbers.get(use[1], use[0]), source)


def obstacle(words: Words, machine: Machine) -> str:
    """Return why gale-lb cannot run a command at all, and what to do about it. The result is empty if it can."""
    line = " ".join((program_name(words), *words[1:]))
    if tool := _uses("ionice|chrt", line, at_start=True):
        return f"gale-lb.service forbids what {tool} does: leave that program out"
    if tool := _uses(_NEEDS_ROOT, line, at_start=True):
        remedy = _POLKIT if tool == "systemctl" else "make it work for that user"
        return f"it needs root, and gale-lb.service runs it as the user gale: {remedy}"
    if hidden := next((word for word in _programs(words, machine) if word.startswith(_HIDDEN)), ""):
        return f"gale-lb.service hides {PurePosixPath(hidden).parent}: move the script to /usr/local/bin"
    for path in _programs(words, machine):
        program = machine.program(path)
        is_interpreted = re.search(rf"(^|[ /]){_INTERPRETERS}( -[^c ]+)* {re.escape(path)}", line)
        if program and not (program.is_readable and (program.is_executable or is_interpreted)):
            return "the user gale may not run it: let the group gale read and run it"
    return ""


def process_lookup(words: Words, machine: Machine) -> str:
    """Return the tool with which a command looks for processes, or an empty string."""
    return _uses(_SEES_PROCESSES, source_of(words, machine))


def warnings(words: Words, machine: Machine) -> Iterator[str]:
    """Yield what may go wrong with a command that gale-lb can start."""
    source = source_of(words, machine)
    if tool := _uses(_NEEDS_ROOT, source):
        remedy = f": {_POLKIT}" if tool == "systemctl" else ""
        yield f"it uses {tool}, which needs root and fails under gale-lb.service{remedy}"
    if tool := _uses(_SEES_ADDRESSES, source):
        yield f"it uses {tool}, but gale puts a floating address on lo of every load balancer, also of a standby"
    if any(machine.program(path) is None for path in _programs(words, machine)):
        yield (
            "the import cannot read it on this machine: make sure that it does not look for the floating address,"
            " which gale puts on lo of every load balancer"
        )


def _programs(words: Words, machine: Machine) -> list[str]:
    """Return the paths of the programs in a command line. An argument that is a script is taken to be run too."""
    scripts = [word for word in words[1:] if (program := machine.program(word)) and program.text.startswith("#!")]
    started = _started_by(" ".join((program_name(words), *words[1:])))
    return [path for path in dict.fromkeys((words[0], *started, *scripts)) if path.startswith("/")]


def _started_by(source: str) -> list[str]:
    return re.findall(rf"(?m){_COMMAND_START}{WRAPPERS}(/[\w./@+-]+)", source)


def _uses(tools: str, source: str, at_start: bool = False) -> str:
    """Return the name of the first of the tools that stands where a shell expects a command."""
    start = r"\A" if at_start else rf"(?:{_COMMAND_START}|-c +)"
    match = re.search(rf"(?m){start}{WRAPPERS}(?:(?:/usr)?/s?bin/)?({tools})(?![\w./=-])", source)
    return match[1].split()[0] if match else ""
