"""Lists the scenarios of the parity suite.

A scenario has a name, an event, the peer's expected outcomes for open and for new connections, and extra options for
haproxy.cfg. It fails if the peer does something else, so an event that has no effect cannot pass. A new event is a
function in events.py, and a new kind of connection is a class in connections.py.
"""

from dataclasses import replace
from functools import partial

from e2e.parity import events
from e2e.parity.backends import REDIS_PORT, Nginx, WithRedis
from e2e.parity.connections import TCP_KINDS, Download, FileDownload, Flow, Greeted, Idle, Request, Transaction, Upload
from e2e.parity.events import change, for_udp, page_answers
from e2e.parity.outcomes import FIRST, HANGS, NEW_SOURCE, OTHER_PORT, REFUSED, SPARE, UNANSWERED
from e2e.parity.products import Settings
from e2e.parity.server import ENDED, PAGE_PORT, WORKS
from e2e.parity.trial import Scenario

SHUTDOWN = "on-marked-down shutdown-sessions"
DIALOGUE = rf"""option tcp-check
tcp-check connect port {PAGE_PORT}
tcp-check send GET\ /ready\ HTTP/1.0\r\n\r\n
tcp-check expect rstring state=[0-9]00"""
STICK_ON_DST = "stick-table type ip size 1\nstick on dst"
PORT_CHECK = Settings(page=False)
REDIS_CHECK = Settings(page=False, lines="option redis-check", options=f"port {PAGE_PORT}")
PRIMARY = r"""option tcp-check
tcp-check send PING\r\n
tcp-check expect string +PONG
tcp-check send info\ replication\r\n
tcp-check expect string role:master"""
REDIS_PRIMARY = Settings(page=False, spare=False, lines=PRIMARY, options=f"port {REDIS_PORT}", default_policy=True)
RESETTING = Settings(options=SHUTDOWN)
PATRONI = replace(RESETTING, lines="option httpchk GET /primary")
ON_BACKUP = Settings(spare=False, other_port=True, last_backup=True, lines="http-check expect status 404")
"""Connections begin on a backup, because the regular server fails its check until the health page changes."""
IDLE_TIMEOUT = Settings(lines=f"timeout client {events.IDLE_S}s\ntimeout server {events.IDLE_S}s")
without_database = partial(Scenario, kinds=TCP_KINDS)
"""The scenarios share one PostgreSQL, so events that stop a server's program leave it out."""
planned = partial(Scenario, planned=True)
udp = partial(Scenario, kinds=(Flow,))

SCENARIOS = [
    without_database("graceful stop", events.stop_gracefully, WORKS, SPARE, PORT_CHECK),
    without_database("graceful stop with a health page", events.stop_gracefully, WORKS, SPARE),
    without_database(
        "graceful stop with shutdown-sessions",
        events.stop_gracefully,
        ENDED,
        SPARE,
        Settings(page=False, options=SHUTDOWN),
    ),
    Scenario("graceful stop of nginx", events.stop_gracefully, WORKS, SPARE, PORT_CHECK, (FileDownload,), Nginx),
    without_database("crash", events.crash, ENDED, SPARE, PORT_CHECK),
    Scenario("dead machine", events.lose_machine, HANGS, SPARE),
    Scenario("dead machine with shutdown-sessions", events.lose_machine, ENDED, SPARE, RESETTING),
    planned("failed check", page_answers(503), WORKS, SPARE),
    Scenario("failed check with shutdown-sessions", page_answers(503), ENDED, SPARE, RESETTING),
    Scenario("failed check of the only server", page_answers(503), WORKS, REFUSED, Settings(spare=False)),
    Scenario(
        "failed check of the only server with shutdown-sessions",
        page_answers(503),
        ENDED,
        REFUSED,
        Settings(spare=False, options=SHUTDOWN),
    ),
    # The status 201 would pass, so only the rule can fail these two.
    planned(
        "failed match on the body", page_answers(201), WORKS, SPARE, Settings(lines="http-check expect string =200")
    ),
    planned("failed tcp-check", page_answers(201), WORKS, SPARE, Settings(page=False, lines=DIALOGUE)),
    planned("failed redis-check", page_answers(503), WORKS, SPARE, REDIS_CHECK),
    # gale's default must keep the first one's connections, and end those of the other two. HAProxy needs an option.
    Scenario("full server", events.fill_redis, WORKS, REFUSED, REDIS_PRIMARY, server=WithRedis),
    Scenario(
        "demoted primary",
        events.demote_redis,
        ENDED,
        REFUSED,
        replace(REDIS_PRIMARY, options=f"port {REDIS_PORT} {SHUTDOWN}"),
        server=WithRedis,
    ),
    Scenario("switchover by health page", page_answers(503), ENDED, SPARE, replace(PATRONI, default_policy=True)),
    planned("failed check with gale's default", page_answers(503), WORKS, SPARE, Settings(default_policy=True)),
    planned("failed check that passes again", events.fail_and_recover, WORKS, FIRST),
    Scenario("failed check that passes again with shutdown-sessions", events.fail_and_recover, ENDED, FIRST, RESETTING),
    planned("no fail-back with a huge rise", events.recover_unused, WORKS, SPARE, Settings(options="rise 9999999")),
    planned("no fail-back with stick on dst", events.recover_unused, WORKS, SPARE, Settings(lines=STICK_ON_DST)),
    planned(
        "fewer failed checks than fall",
        page_answers(503, for_s=12),
        WORKS,
        FIRST,
        Settings(lines=f"default-server inter 5s fall 6 {SHUTDOWN}"),
    ),
    planned("slow check", page_answers(after_s=20), WORKS, SPARE),
    Scenario("slow check with shutdown-sessions", page_answers(after_s=20), ENDED, SPARE, RESETTING),
    planned(
        "slow check within timeout check",
        page_answers(after_s=3, times=4),
        WORKS,
        FIRST,
        Settings(lines="timeout check 20s", options=SHUTDOWN),
    ),
    planned(
        "disable-on-404", page_answers(404), WORKS, SPARE, Settings(lines="http-check disable-on-404", options=SHUTDOWN)
    ),
    without_database("failed check with two backups", page_answers(503), WORKS, SPARE, Settings(last_backup=True)),
    without_database("better server returns", page_answers(404), WORKS, OTHER_PORT, ON_BACKUP),
    without_database(
        "better server returns with shutdown-backup-sessions",
        page_answers(404),
        ENDED,
        OTHER_PORT,
        replace(ON_BACKUP, options="on-marked-up shutdown-backup-sessions"),
    ),
    Scenario(
        "idle timeout", events.reach_idle_timeout, ENDED, FIRST, IDLE_TIMEOUT, (Idle, Request, Greeted, Transaction)
    ),
    Scenario(
        "idle timeout of busy connections", events.outlast_idle_timeout, WORKS, FIRST, IDLE_TIMEOUT, (Download, Upload)
    ),
    planned("drain", events.drain, WORKS, SPARE, RESETTING),
    Scenario("server banned", events.ban_server, ENDED, SPARE),
    Scenario(
        "client banned",
        events.ban_client,
        ENDED,
        REFUSED,
        Settings(lines="tcp-request connection reject if { src 192.0.2.1 }"),
    ),
    Scenario("client denied by a reload", events.deny_client, WORKS, REFUSED),
    planned("reload", change(), WORKS, FIRST),
    planned("server removed", change(first=False), WORKS, SPARE),
    planned("server removed with shutdown-sessions", change(first=False), WORKS, SPARE, RESETTING),
    planned("address changed in DNS", events.point_name_at_spare, WORKS, SPARE, Settings(spare=False, by_name=True)),
    planned("server's port changed", change(other_port=True), WORKS, OTHER_PORT, Settings(spare=False)),
    planned("PROXY header switched", change(swapped=True), WORKS, FIRST),
    Scenario("PROXY header changed to version 1", events.send_text_header, WORKS, FIRST),
    without_database(
        "balance changed to roundrobin",
        events.share_in_turn,
        WORKS,
        f"{FIRST} or {SPARE}",
        Settings(lines="balance random"),
    ),
    planned(
        "all servers replaced by others with other settings",
        change(first=False, spare=True, spare_port=True, swapped=True, lines="option httpchk GET /slow"),
        WORKS,
        SPARE,
        Settings(spare=False),
    ),
    Scenario("service's port changed", change(moved=True), WORKS, FIRST),
    Scenario("service removed", change(served=False), WORKS, REFUSED),
    Scenario("connection log", events.compare_logs, WORKS, FIRST, Settings(lines="log stdout local0\noption tcplog")),
    Scenario("full accept queue", events.overflow_accept_queue, WORKS, FIRST, kinds=()),
    without_database(
        "server name moved", change(named_server="spare"), WORKS, SPARE, Settings(named_server="first"), planned=True
    ),
    udp("UDP: crash", events.crash, SPARE, SPARE),
    udp("UDP: crash without a check", events.crash, SPARE, SPARE, PORT_CHECK),
    udp("UDP: dead machine", events.lose_machine, UNANSWERED, UNANSWERED),
    udp("UDP: drain", for_udp("node", "drain", "{server}", options="down"), SPARE, SPARE),
    udp("UDP: server banned", for_udp("node", "ban", "{server}", options="down"), SPARE, SPARE),
    udp("UDP: client banned", for_udp("client", "ban", "{client}", lines="deny all;"), UNANSWERED, UNANSWERED),
    udp("UDP: reload", change(), NEW_SOURCE, FIRST),
    udp("UDP: server removed", change(first=False), SPARE, SPARE),
    udp("UDP: server's port changed", change(other_port=True), OTHER_PORT, OTHER_PORT),
    udp("UDP: service removed", change(served=False), UNANSWERED, REFUSED),
]
