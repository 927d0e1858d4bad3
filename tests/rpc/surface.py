"""Describes everything that scripts and other programs can rely on, with one line for each name and its type.

The file also runs as a program with the source and the tests of a release, and then prints that release's lines:

    PYTHONPATH=RELEASE python -P tests/rpc/surface.py
"""

import asyncio
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import click

from gale.config import EffectiveConfig
from gale.types import Flow
from gale.web.exposition import Family
from tests.rpc.box import load_balancer, node
from tests.rpc.ctl import run_ctl
from tests.rpc.floating import FLOATING, PUBLIC
from tests.rpc.web import shown
from tests.support.timeouts import eventually

try:
    from gale.core.config.shared_config import HealthPolicy
    from gale.core.state.phase import Phase
except ModuleNotFoundError:  # Releases up to 0.7.0 have them elsewhere.
    from gale.core.shared_config import HealthPolicy

    from gale.core.state import Phase

PROGRAMS = ("ctl", "lb", "node", "kubernetes", "lab")
PROTOCOLS = ("api", "node", "raft", "state", "backup", "clients", "config", "flows", "orders", "tokens", "wireguard")
COMMANDS = (
    "status",
    "node list",
    "node show web",
    "node show nobody",
    "node weight web 3",
    "node weight web 0",
    "service set shop --port 81 --node web",
    "service change shop slow_start=1s --dry-run",
    "service list",
    "service show shop",
    "member drain shop web",
    "member undrain shop web",
    "member add shop web:82",
    "member remove shop web:82",
    "config history",
    "config export",
    "config show",
    "config diff",
    "config undo",
    "client ban 192.0.2.7 --for 1h",
    "client list",
    "backup FOLDER/backup",
    "restore FOLDER/backup --force --dry-run",
    "client unban 192.0.2.7",
    "service remove shop",
    "address list",
    "cluster undrain 127.0.0.1",
    "cluster transfer 127.0.0.1",
    "cluster token list",
    "cluster token revoke 0123abcd",
    "counters --interval 0",
    f"explain 192.0.2.7:40000 {PUBLIC}:8080",
    "dataplane verify",
    "flows list",
    "flows count",
    "flows resets",
    "flows kill --all",
    "node drain web",
    "node drain web --wait",
    "node undrain web",
    "node remove web",
    "node ban web --for 1h",
    "node unban web",
    "events",
)
"""These run in this order. Of commands that need a real machine, WireGuard or TLS, only the flags are listed."""


def command_lines() -> Iterator[str]:
    for program in PROGRAMS:
        yield from _flags(f"gale-{program}", import_module(f"gale.cli.{program}").main)


def _flags(path: str, command: click.Command) -> Iterator[str]:
    yield f"command {path}"
    for position, argument in enumerate(param for param in command.params if isinstance(param, click.Argument)):
        yield f"argument {path} #{position}: {argument.type.name}"
    for parameter in command.params:
        is_option = isinstance(parameter, click.Option)
        for name in (*parameter.opts, *parameter.secondary_opts) if is_option else ():
            yield f"flag {path} {name}: {'switch' if parameter.is_flag else parameter.type.name}"
            if not parameter.required:
                yield f"flag {path} {name}: optional"
            if parameter.multiple:
                yield f"flag {path} {name}: repeatable"
            if parameter.envvar:
                yield f"flag {path} {name}: from {parameter.envvar}"
        for choice in getattr(parameter.type, "choices", ()):
            yield f"choice {path} {parameter.opts[0]}: {choice}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _flags(f"{path} {name}", command.get_command(context, name))


def grpc_lines() -> Iterator[str]:
    for name in PROTOCOLS:
        file = import_module(f"gale.rpc.v1.{name}_pb2").DESCRIPTOR
        for service in file.services_by_name.values():
            for method in service.methods:
                request = f"{'stream ' * method.client_streaming}{method.input_type.name}"
                response = f"{'stream ' * method.server_streaming}{method.output_type.name}"
                yield f"method {method.full_name}: {request} -> {response}"
        yield from _definitions(file.message_types_by_name.values(), file.enum_types_by_name.values())


def _definitions(messages, enums) -> Iterator[str]:
    for enum in enums:
        yield from (f"enum {enum.full_name}.{value.name} = {value.number}" for value in enum.values)
    for message in messages:
        for field in message.fields:
            named = field.message_type or field.enum_type
            label = "repeated " if field.is_repeated else "optional " * (field.has_presence and not named)
            yield f"field {field.full_name} = {field.number}: {label}{named.name if named else f'type {field.type}'}"
        yield from _definitions(message.nested_types, message.enum_types)


def metric_lines() -> Iterator[str]:
    for module in ("metrics", "node_metrics", "kubernetes_site"):
        for value in vars(import_module(f"gale.web.{module}")).values():
            for family in value if isinstance(value, tuple) else (value,):
                if isinstance(family, Family):
                    yield f"metric {family.name}: {family.kind} by ({', '.join(family.labels)})"


def _shape(path: str, value: object) -> Iterator[str]:
    """Yield the path and the type of each value. Null fits any type, so for it only the field's presence counts."""
    yield path
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _shape(f"{path}.{key}", item)
    elif isinstance(value, list):
        for item in value:
            yield from _shape(f"{path}[]", item)
    if value is not None:
        yield f"{path}: {'number' if type(value) in (int, float) else type(value).__name__}"


async def output_lines(folder: Path) -> set[str]:
    """Run commands and fetch /page.json at a load balancer with one node, and describe their exit codes and JSON."""
    lines = set()
    shared = replace(FLOATING, health=HealthPolicy(1, 600_000))  # The node never fails on a busy machine.
    in_force = EffectiveConfig({"a": "1"}, "hash", {"b": "2"})
    async with (
        load_balancer(shared=shared, in_force=in_force, configures=True, directory=folder) as box,
        node(box.nodes),
        shown(box) as site,
    ):
        log = box.consensus
        await eventually(lambda: box.phase() is Phase.ROUTING and log.state.config_in_log and log.state.floating)
        await eventually(lambda: box.controller.programmed.generation == log.state.generation)
        number = log.state.nodes["web"].number
        box.dataplane.flows.all = [Flow("192.0.2.7", 4, "tcp", "default", PUBLIC, 8080, number, 5, "established", 0.1)]
        lines.update(_shape("page /page.json ", json.loads((await site.get("/page.json?service=default"))[2])))
        for line in COMMANDS:
            done = await run_ctl(box, line.replace("FOLDER", str(folder)), "-o", "json", "--timeout", "60")
            lines.add(f"exit {line}: {done.returncode}")
            if (printed := done.stdout or done.stderr).startswith(("{", "[")):
                lines.update(_shape(f"json {line} ", json.loads(printed)))
    return lines


async def surface(folder: Path) -> set[str]:
    return {*command_lines(), *grpc_lines(), *metric_lines(), *await output_lines(folder)}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write("".join(f"{line}\n" for line in sorted(asyncio.run(surface(Path(temporary))))))
