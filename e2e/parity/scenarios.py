"""Lists the scenarios of the parity suite. docs/contributing/TESTING.md explains how to add one."""

from functools import partial

from e2e.parity import events
from e2e.parity.backends import Nginx
from e2e.parity.connections import TCP_KINDS, FileDownload, Flow
from e2e.parity.events import change, for_udp, page_answers
from e2e.parity.outcomes import FIRST, HANGS, NEW_SOURCE, OTHER_PORT, REFUSED, SPARE, UNANSWERED
from e2e.parity.products import Settings
from e2e.parity.server import ENDED, WORKS
from e2e.parity.trial import Scenario

SHUTDOWN = "on-marked-down shutdown-sessions"
PORT_CHECK = Settings(page=False)
RESETTING = Settings(options=SHUTDOWN)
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
    planned("failed check that passes again", events.fail_and_recover, WORKS, FIRST),
    Scenario("failed check that passes again with shutdown-sessions", events.fail_and_recover, ENDED, FIRST, RESETTING),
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
    planned("server's port changed", change(other_port=True), WORKS, OTHER_PORT, Settings(spare=False)),
    planned("PROXY header switched", change(swapped=True), WORKS, FIRST),
    planned(
        "all servers replaced by others with other settings",
        change(first=False, spare=True, spare_port=True, swapped=True, lines="option httpchk GET /slow"),
        WORKS,
        SPARE,
        Settings(spare=False),
    ),
    Scenario("service's port changed", change(moved=True), WORKS, FIRST),
    Scenario("service removed", change(served=False), WORKS, REFUSED),
    Scenario("full accept queue", events.overflow_accept_queue, WORKS, FIRST, kinds=()),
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
