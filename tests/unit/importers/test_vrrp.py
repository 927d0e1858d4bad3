"""Tests the import of VRRP addresses in front of a local program, with their tracked scripts and notify scripts.

The commands that the import writes are run, with scripts that record their arguments.
"""

import os
import subprocess
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gale.cli.subcommands.import_programs import program_at
from gale.importers.lb_toml import lb_toml
from gale.importers.machine import Machine, Program
from gale.importers.model import Effect
from gale.importers.plan import ImportPlan, plan
from gale.importers.written_files import sandbox_commands
from tests.support.keepalived_words import SPLIT
from tests.unit.importing import imported, loaded, lost, silent

MACHINE = Machine({"entry.test": "192.0.2.100"}.get, {"eth0": ["192.0.2.11"]})
DATABASE = "listen database\n bind *:3306\n server a 192.0.2.21:3306 check\n"
TLS = "listen web\n bind *:443 ssl crt /site.pem\n server w 192.0.2.22:80 check\n"


def instance(lines: str = "", name: str = "entry", addresses: str = "192.0.2.100/24", interface: str = "eth0") -> str:
    return f"vrrp_instance {name} {{\n interface {interface}\n virtual_ipaddress {{\n {addresses}\n }}\n {lines}\n}}\n"


def script(command: str, lines: str = "", name: str = "works") -> str:
    return f'vrrp_script {name} {{\n script "{command}"\n {lines}\n}}\n'


def tracking(command: str, lines: str = "", entry: str = "", own: str = "") -> str:
    return script(command, lines) + instance(f"track_script {{\n works {entry}\n }}\n {own}")


def convert(text: str, haproxy: str = "", machine: Machine = MACHINE, sources: Sequence[str] = ("192.0.2.100",)):
    files = [imported("keepalived", text), *([imported("haproxy", haproxy, file="h")] if haproxy else [])]
    result = plan(files, machine, sources, hides_clients=True)
    if result.floating:
        loaded(result)
    return result


def with_script(text: str, **rights: bool) -> Machine:
    return replace(MACHINE, program={"/opt/check": Program(f"#!/bin/sh\n{text}\n", **rights)}.get)


def says(result: ImportPlan, text: str) -> bool:
    return any(text in note.advice for note in result.notes if note.effect is not Effect.NOTHING)


def passes(result: ImportPlan) -> bool:
    return subprocess.run(result.local_check["command"], check=False).returncode == 0


def test_a_file_that_only_moves_an_address() -> None:
    result = convert(tracking("/usr/local/bin/resolver-works"))
    assert not loaded(result).shared.services
    assert not result.address_command
    assert says(result, "stop keepalived")
    assert says(result, "keepalived gives the address up, but gale keeps it")


@pytest.mark.parametrize(
    ("lines", "timing"),
    [
        ("", ("1s", "1s", 1, 1)),
        ("interval 0.5\n timeout 3\n rise 2\n fall 4", ("500ms", "3s", 2, 4)),
        ("rise 2\n fall 4\n weight 0 reverse", ("1s", "1s", 4, 2)),
        ("interval 0.001\n fall 5000", ("100ms", "100ms", 1, 1000)),
    ],
)
def test_timing(lines: str, timing: tuple[object, ...]) -> None:
    assert tuple(convert(tracking("/opt/check", lines)).local_check.values())[1:] == timing


@pytest.mark.parametrize(("written", "words"), SPLIT)
def test_commands_are_split_as_keepalived_does_it(written: str, words: list[str]) -> None:
    text = f"vrrp_script a {{\n script {written}\n}}\n" + instance(f"track_script {{ a }}\n notify_master {written}")
    tables = tomllib.loads(lb_toml(convert(text.replace("PROGRAM", "/opt/a"))))
    assert tables["public_interface"]["address_command"] == {"gained": ["/opt/a", *words], "repeat": False}
    assert tables["local_check"]["command"] == ["/opt/a", *words]


@pytest.mark.parametrize(
    ("lines", "entry", "own", "advice"),
    [
        ("weight 2", "", "", "the weight of 2 outweighed"),
        ("weight -20", "", "", "the weight of 20 outweighed"),
        ("weight -20", "weight 0", "", "gives the address up"),
        ("", "weight -1", "", "the weight of 1 outweighed"),
        ("weight -20", "", "nopreempt", "a weight never made keepalived move"),
        ("weight -20", "", "nopreempt\n state MASTER", "the weight of 20 outweighed"),
    ],
)
def test_a_failure_counts_whatever_the_weight(lines: str, entry: str, own: str, advice: str) -> None:
    result = convert(tracking("true", lines, entry, own))
    assert result.local_check["command"] == ("true",)
    assert says(result, advice)


@pytest.mark.parametrize(
    ("lines", "entry", "inverts"),
    [("weight 5 reverse", "", True), ("", "weight 0 reverse", True), ("weight 5 reverse", "weight 5 noreverse", False)],
)
def test_reverse(lines: str, entry: str, inverts: bool) -> None:
    assert passes(convert(tracking("false", lines, entry))) == inverts
    assert passes(convert(tracking("true", lines, entry))) != inverts


def test_a_test_that_keepalived_ignores_is_left_out() -> None:
    group = "vrrp_sync_group all {\n group {\n entry\n }\n}\n"
    weighted = tracking("true", "weight -20")
    for text in (group + weighted, tracking("true", "weight -20", own="priority 255")):
        assert not convert(text).local_check
        assert says(convert(text), "keepalived ignores a test with a weight")
    assert convert(group.replace(" group {", " sync_group_tracking_weight\n group {") + weighted).local_check
    assert convert(group + tracking("true")).local_check
    assert says(convert(instance("track_script { missing }")), "no vrrp_script of this name")
    assert not convert(script("true") + instance()).local_check


@pytest.mark.parametrize(("first", "second"), [("true", "true 2"), ("true", "false"), ("false", "true")])
def test_several_scripts_must_all_pass(first: str, second: str) -> None:
    scripts = script(first, "interval 2\n fall 2", "a") + script(second, "interval 5\n rise 3", "b")
    group = "vrrp_sync_group all {\n group { entry }\n track_script { b }\n}\n"
    one = convert(scripts + instance("track_script {\n a\n b\n }"))
    two = convert(scripts + instance("track_script { a }") + instance("track_script { b }", "more", "192.0.2.101"))
    assert one.local_check == two.local_check == convert(scripts + group + instance("track_script { a }")).local_check
    assert passes(one) == ("false" not in (first, second))
    assert tuple(one.local_check.values())[1:] == ("2s", "7s", 8, 3)
    assert says(two, "also moves those that did not track it")
    assert not says(one, "also moves those")


LOOKUPS = [
    *("killall -0 nginx", "/usr/bin/pkill -0 nginx", "/usr/bin/pgrep -x nginx", "pidof /usr/sbin/nginx", "ps -C nginx"),
    *("killall -0 nginx && exit 0 || exit 1", "timeout 2 /usr/bin/killall -0 nginx", "sh -c 'pgrep nginx >/dev/null'"),
    *("timeout -s KILL 2 pgrep nginx", "env LANG=C nice -n 5 bash -ec 'pidof nginx'"),
]


@pytest.mark.parametrize("command", LOOKUPS)
def test_a_search_for_a_process_becomes_a_question_to_systemd(command: str) -> None:
    """e2e/containers/test_imported_checks.py runs these commands under the unit."""
    known = convert(tracking(command), machine=replace(MACHINE, unit_of={"nginx": "web.service"}.get))
    assert known.local_check["command"] == ("systemctl", "is-active", "--quiet", "web.service")
    assert says(convert(tracking(command)), "has not seen running")
    contained = convert(tracking(command), machine=replace(MACHINE, unit_of=lambda _: ""))
    assert not contained.local_check
    assert "no service of systemd" in lost(contained)[1]


def test_a_tracked_process() -> None:
    text = "vrrp_track_process a {\n process nginx\n delay 2\n}\n" + instance("track_process { a }")
    check = convert(text).local_check
    assert check == convert(tracking("pidof nginx", "rise 3\n fall 3")).local_check
    assert "cannot count processes" in lost(convert(text.replace("delay", "quorum")))[1]


def test_a_test_of_a_port_needs_no_command() -> None:
    assert convert(tracking("</dev/tcp/127.0.0.1/53")).local_check["tcp"] == 53


@pytest.mark.parametrize(
    ("command", "machine", "why"),
    [
        ("/opt/check", with_script('[ "$(ps -C nginx --no-header | wc -l)" != 0 ]'), "it uses ps"),
        ("/bin/bash /opt/check", with_script("if ! /usr/bin/pgrep nginx; then exit 1; fi"), "it uses pgrep"),
        ("/opt/check", with_script("kill -0 $(cat /run/a.pid)"), "it uses kill"),
        ("/opt/check", with_script("netstat -lntp | grep nginx"), "it uses netstat"),
        ("/opt/check", with_script("curl localhost || systemctl stop keepalived; exit 0"), "stopping keepalived"),
        ("/opt/check", with_script("true", is_readable=False), "may not run it"),
        ("/opt/check", with_script("true", is_executable=False), "may not run it"),
        ("pgrep -u root -f 'a b'", MACHINE, "it uses pgrep"),
        ("/root/check", MACHINE, "hides /root"),
        ("timeout 2 /root/check", MACHINE, "hides /root"),
        ("timeout 2 sudo /opt/check", MACHINE, "needs root"),
        ("nice ionice -c 3 /opt/check", MACHINE, "forbids what ionice does"),
        ("timeout 2 /opt/check", with_script("true", is_executable=False), "may not run it"),
        ("/opt/check", with_script('/usr/bin/timeout -k 1 "$LIMIT" pgrep nginx'), "it uses pgrep"),
        ("/usr/bin/sudo /opt/check", MACHINE, "needs root"),
        ("docker inspect proxy", MACHINE, "needs root"),
        ("[[ -f /etc/down ]] && exit 1 || exit 0", MACHINE, "gave them to a shell"),
        ("curl localhost | grep ok", MACHINE, "gave them to a shell"),
        ("/opt/check 'a", MACHINE, "look at its quotes"),
    ],
)
def test_a_check_that_cannot_work_is_not_taken_over(command: str, machine: Machine, why: str) -> None:
    result = convert(tracking(command), machine=machine)
    assert not result.local_check
    assert why in lost(result)[1]


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("if ip addr | grep -q 192.0.2.100; then true; fi", "it uses ip, but gale puts a floating address on lo"),
        ("curl localhost || systemctl restart nginx", "it uses systemctl, which needs root"),
        ("# sudo pgrep\ncurl https://localhost/ps; systemctl is-active a; ip route; echo no ps", ""),
    ],
)
def test_warnings_about_the_text_of_a_script(text: str, warning: str) -> None:
    for file in (tracking("/opt/check"), instance("notify /opt/check")):
        result = convert(file, machine=with_script(text))
        assert result.local_check or result.address_command
        assert says(result, warning or "it uses") == bool(warning)


def test_scripts_are_read_from_this_machine(tmp_path: Path) -> None:
    file = tmp_path / "check"
    file.write_text("exit 0\n")
    assert program_at(str(file)) == Program("exit 0\n", is_readable=False, is_executable=False)
    assert program_at("/bin/sh") == Program("")
    assert program_at(str(tmp_path)) is program_at("/dev/zero") is program_at("/a\0") is None
    without_first_line = replace(MACHINE, program=lambda _: Program("exit 0\n"))
    assert convert(tracking("/opt/a"), machine=without_first_line).local_check["command"] == ("/bin/sh", "/opt/a")


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("killall -0 haproxy", ""),
        ("systemctl is-active haproxy", ""),
        ("/opt/check", "export PORT=3306\ncurl https://localhost:${PORT}/"),
        ("nc -z 127.0.0.1 8404", ""),
    ],
)
def test_only_an_haproxy_that_stays_is_watched(command: str, text: str) -> None:
    machine = with_script(text)
    haproxy = f"{DATABASE}listen page\n bind :8404\n stats enable\n"
    replaced = convert(tracking(command), haproxy, machine)
    assert not replaced.local_check
    assert says(replaced, "the HAProxy that gale replaces")
    assert says(convert(tracking(command), haproxy, machine, sources=()), "let keepalived track gale-lb")
    assert not convert(tracking(command), haproxy + TLS.replace("*", "192.0.2.11"), machine).local_check
    for address in ("*", "192.0.2.100", "entry.test"):
        assert convert(tracking(command), haproxy + TLS.replace("*", address), machine).local_check


PAGE = f"{DATABASE}listen page\n mode http\n bind :8999,:80\n monitor-uri /alive\n"


@pytest.mark.parametrize(
    "text",
    [
        *("/usr/bin/curl http://192.0.2.11:8999/alive", "curl http://192.0.2.11/alive", "nc -z 192.0.2.100 3306"),
        *("curl http://a:b@entry.test:8999", "curl http://$(hostname -f):8999/", "curl http://[::1]:8999/"),
        "check_tcp -H 192.0.2.11 -p 8999",
    ],
)
def test_the_replaced_haproxy_is_recognised_at_any_local_address(text: str) -> None:
    result = convert(tracking("/opt/check"), PAGE, with_script(text))
    assert not result.local_check
    assert says(result, "the HAProxy that gale replaces")


def test_the_same_port_at_another_address_may_belong_to_another_program() -> None:
    for host in ("192.0.2.11", "127.0.0.1"):
        assert convert(tracking(f"nc -z {host} 3306"), DATABASE.replace("*", "192.0.2.100")).local_check
    elsewhere = convert(tracking("curl http://192.0.2.12:8999/alive"), PAGE)
    assert elsewhere.local_check
    assert says(elsewhere, "it asks a port of HAProxy")


@pytest.mark.parametrize(
    "command",
    [
        *("/usr/bin/timeout 2 /opt/check", "timeout -k 1 --signal=INT 2s bash -e /opt/check", "env A=b /opt/check"),
        *("flock -w 1 /run/a.lock /opt/check", "sh -c 'cd /opt && nice /opt/check'", "retry thrice /opt/check"),
        "/opt/outer",
    ],
)
def test_a_script_is_read_whatever_starts_it(command: str) -> None:
    def converted(text: str) -> ImportPlan:
        texts = {"/opt/check": text, "/opt/outer": "timeout 2 /opt/check || exec /opt/outer"}
        programs = {path: Program(f"#!/bin/sh\n{text}\n") for path, text in texts.items()}
        return convert(tracking(command), machine=replace(MACHINE, program=programs.get))

    assert not converted("pgrep nginx").local_check
    assert "it uses pgrep" in lost(converted("pgrep nginx"))[1]
    assert converted("true").local_check


def test_a_file_that_is_only_read_need_not_be_executable() -> None:
    assert convert(tracking("timeout 2 sh -e /opt/check"), machine=with_script("true", is_executable=False)).local_check
    data = replace(MACHINE, program={"/etc/list": Program("ps\n", is_executable=False)}.get)
    assert convert(tracking("timeout 2 probe -c /etc/list"), machine=data).local_check


@pytest.mark.parametrize(("kind", "own"), [("DR", "192.0.2.11"), ("TUN", "192.0.2.11"), ("DR", "127.0.0.1")])
def test_load_balancers_that_are_servers_too_get_mode_l4(kind: str, own: str) -> None:
    servers = "".join(f" real_server {host} 81 {{\n TCP_CHECK {{\n }}\n }}\n" for host in (own, "192.0.2.12"))
    result = convert(instance() + f"virtual_server 192.0.2.100 80 {{\n lb_kind {kind}\n{servers}}}\n")
    both = '[load_balancer_quorum]\naddresses = ["192.0.2.11", "192.0.2.12"]\n'
    (service,) = loaded(result, both).shared.services
    assert (service.mode, service.target_port, service.check.tcp) == ("l4", 80, 81)
    assert [member.name for member in service.nodes] == ["192.0.2.11", "192.0.2.12"]
    assert says(result, "no longer see the client's address")


def test_a_local_sorry_server_does_not_end_direct_routing() -> None:
    text = "virtual_server 192.0.2.100 80 {\n lb_kind DR\n sorry_server 127.0.0.1 80\n real_server 192.0.2.21 80 { }\n}"
    assert convert(text).services[0].mode == "l2"


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.2", "[::1]", "localhost", "*"])
def test_a_port_on_loopback_points_to_the_relay(address: str) -> None:
    result = convert("", DATABASE.replace("*", address), replace(MACHINE, loopback="127.0.0.1"))
    assert says(result, "Listening on loopback")


def test_another_program_is_watched_beside_the_services() -> None:
    for command in ("pidof named", "nc -z localhost 53"):
        assert convert(tracking(command), DATABASE).local_check


@pytest.mark.parametrize("haproxy", [TLS + DATABASE, TLS])
def test_a_port_that_stays_with_haproxy_is_named_and_checked(haproxy: str) -> None:
    result = convert(tracking("/usr/bin/pgrep -x haproxy"), haproxy)
    assert result.local_check["tcp"] == 443
    assert says(result, "port 443 stays with HAProxy at this address")
    assert says(convert(instance(), haproxy), "the address does not move when HAProxy dies")
    # The check connects to 127.0.0.1, where this HAProxy does not listen.
    assert "tcp" not in convert(tracking("pidof haproxy"), haproxy.replace("*:443", "192.0.2.100:443")).local_check


@pytest.mark.parametrize(
    "text",
    [
        instance("virtual_routes {\n 198.51.100.0/24 via 192.0.2.1\n }"),
        instance() + "virtual_server fwmark 1 {\n real_server 192.0.2.21 80 { }\n}\n",
        instance() + "virtual_server 192.0.2.100 80 {\n protocol SCTP\n real_server 192.0.2.21 80 { }\n}\n",
        instance() + instance("", "inner", "fe80::1", "eth1") + "vrrp_sync_group a {\n group {\n entry\n inner\n }\n}",
    ],
)
def test_an_address_stays_with_keepalived_if_something_else_there_does(text: str) -> None:
    assert not convert(text).floating


@pytest.mark.parametrize("rest", [instance("", "inner", "fe80::1", "eth1"), "static_routes {\n 10.0.0.0/8 dev a\n}"])
def test_nobody_is_told_to_stop_a_keepalived_that_is_still_needed(rest: str) -> None:
    result = convert(instance() + rest)
    assert says(result, "take it out of keepalived.conf")
    assert not says(result, "stop keepalived")


def test_the_end_of_preemption_is_a_difference() -> None:
    assert says(convert(instance()), "does not move it back")
    assert not says(convert(instance("nopreempt")), "does not move it back")


def run_event(result: ImportPlan, event: str, address: str = "192.0.2.100") -> tuple[int, list[str]]:
    variables = {**os.environ, "GALE_FLOATING_ADDRESS": address}
    done = subprocess.run(result.address_command[event], check=False, capture_output=True, text=True, env=variables)
    return done.returncode, done.stdout.splitlines()


def test_notify_scripts() -> None:
    lines = 'notify_master "/a up"\n notify_backup "/a down"\n notify_fault "/a down"\n notify_stop /b'
    result = convert(instance(lines))
    assert result.address_command == {"gained": ("/a", "up"), "lost": ("/a", "down")}
    assert list(lost(result)) == [9]
    only_fault = convert(instance("notify_fault /b"))
    assert only_fault.address_command == {"lost": ("/b",)}
    assert says(only_fault, "whatever the cause")
    assert says(convert(instance("notify_master /a up")), "only the words inside the command's quotes")
    assert says(convert(instance('notify_master "systemctl start nginx"')), "it will fail: it needs root")


@pytest.mark.parametrize(
    ("text", "files", "directories"),
    [
        ("echo $3 > /var/run/state 2>/dev/null", "/run/state", "-/run"),
        ('NAME=$2; FILE="/run/a/$1.${NAME}"\necho $3 >"$FILE"', "/run/a/INSTANCE.entry", "-/run/a"),
        ("date | tee -a /var/log/a.log >>/run/$3", "/run/BACKUP /run/MASTER /var/log/a.log", "-/run -/var/log"),
    ],
)
def test_the_sandbox_is_opened_for_written_files(text: str, files: str, directories: str) -> None:
    """e2e/containers/test_imported_scripts.py runs these commands."""
    commands = sandbox_commands(convert(instance('notify "timeout 9 /opt/check"'), machine=with_script(text)).notes)
    assert f"' {files} |" in commands
    assert f"ReadWritePaths={directories}\\n" in commands


@pytest.mark.parametrize(
    "text",
    [
        *("touch /run/a", "rm -f /run/a; date >/run/a", "cp a /etc/a", "date >/run/a.$(date +%F)", "date >/tmp/a"),
        *("echo 1 >/proc/sys/a", "date >/run/../a", "date >/run/`id`"),
    ],
)
def test_files_for_which_ownership_is_not_enough(text: str) -> None:
    result = convert(tracking("/opt/check"), machine=with_script(text))
    assert says(result, "Scripts that write files")
    assert not sandbox_commands(result.notes)


def test_reading_and_allowed_writes_get_no_note() -> None:
    text = "cat /etc/a >/dev/null 2>&1; cp -f /etc/a /var/lib/gale/a # >/run/a"
    assert not says(convert(tracking("/opt/check"), machine=with_script(text)), "this file")


def test_all_scripts_of_an_event_run_with_the_arguments_of_keepalived() -> None:
    group = "vrrp_sync_group all {\n group { entry }\n notify echo\n}\n"
    result = convert(group + instance("priority 150\n notify_master false\n notify \"echo '$HOME; a'\""))
    assert run_event(result, "gained") == (1, ["$HOME; a INSTANCE entry MASTER 150", "GROUP all MASTER 0"])
    assert run_event(result, "lost") == (0, ["$HOME; a INSTANCE entry BACKUP 150", "GROUP all BACKUP 0"])


def test_each_instance_runs_its_own_scripts() -> None:
    result = convert(instance('notify_master "echo a"') + instance("notify echo", "b", "2001:DB8::1\n 192.0.2.102"))
    assert run_event(result, "gained") == (0, ["a"])
    assert run_event(result, "lost") == run_event(result, "gained", "2001:db8::1") == (0, [])
    assert run_event(result, "gained", "192.0.2.102") == (0, ["INSTANCE b MASTER 100"])


def test_a_sync_group_becomes_one_table_with_one_source() -> None:
    text = instance(addresses="192.0.2.100\n 192.0.2.101") + instance("notify echo", "inner", "10.0.0.1", "eth1")
    text += "vrrp_sync_group both {\n group {\n entry\n inner\n }\n}\n" + instance("", "apart", "192.0.2.102")
    result = convert(text, DATABASE, sources=["192.0.2.102", "192.0.2.60"])
    written = tomllib.loads(lb_toml(result))
    assert written["public_interface"]["net_interface_public"] == ["eth0", "eth1"]
    assert written["floating_address"] == [
        {"public": ["192.0.2.100", "192.0.2.101", "10.0.0.1"], "source": ["192.0.2.60"]},
        {"public": ["192.0.2.102"], "source": ["192.0.2.102"]},
    ]
    assert run_event(result, "gained") == (0, ["INSTANCE inner MASTER 100"])
    assert not says(result, "different machines")


def test_a_group_that_is_split_gets_a_note() -> None:
    assert says(convert(instance(addresses="192.0.2.100\n 2001:db8::1"), DATABASE), "can now be on different machines")


def test_scripts_stay_with_an_address_that_keepalived_keeps() -> None:
    result = convert(tracking("true", own="notify /a"), DATABASE, sources=())
    assert (result.local_check, result.address_command) == ({}, {})
    assert sum("stays with keepalived" in note.advice for note in result.notes) == 2


@given(
    st.text(st.sampled_from(" \t\n\x1b\x7f\"'\\$`#!{}[]=;*é😀a"), max_size=12).map(lambda text: f"={text}{{address}}")
)
@settings(max_examples=15, deadline=None)
def test_an_argument_stays_text(argument: str) -> None:
    escaped = "".join(f"\\\\x{byte:02x}" for byte in argument.encode())
    command = f"printf %s {escaped}"
    text = tracking(command, own=f'notify_master "{command}"\n notify true')
    config = loaded(convert(text))
    check = [word.replace("{address}", "127.0.0.1") for word in config.local_check.check.command]
    for words in (check, config.address_command.gained):
        assert subprocess.run(words, check=True, capture_output=True).stdout.decode() == argument


def test_no_line_is_dropped_silently() -> None:
    own = "priority 7\n notify /a\n notify_master /b\n notify_backup /c\n notify_fault /d\n track_file { f }"
    text = tracking("/opt/check", "interval 2\n timeout 3\n rise 2\n fall 3\n user root\n init_fail", own=own)
    text += "global_defs {\n vrrp_notify_fifo /run/fifo\n}\n"
    assert not silent("keepalived", text, ("interface",))
    assert says(convert(text), "gale runs no script for this")
