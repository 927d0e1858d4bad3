"""Runs gale-ctl capture on a standby while a client connects, and checks that each capture ends."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from gale.dataplane.programs.pins import Pins
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support import clients, helpers
from tests.support.ctl import PROGRAM, Ctl
from tests.support.floating import wait_for_holder
from tests.support.labs import SITE
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until, until_equal

OPTIONS = SITE


def holder_and_standby(lab: Lab) -> tuple[str, str]:
    holder = wait_for_holder(lab)
    return holder, helpers.others(lab, holder)[0]


@contextmanager
def capturing(lab: Lab, name: str, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    command = lab.command(name, [*PROGRAM, "capture", *options])
    environment = {**os.environ, **lab.environment}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment) as process:
        try:
            assert process.stderr.readline().startswith(b"capturing on ")
            yield process
        finally:
            process.kill()


def is_tapped(lab: Lab, name: str) -> bool:
    programs = netns.inside(lab.topology.instance(name).namespace, lambda: Pins("public").find())
    assert programs
    return any(programs.maps["globals"].field("tap_until"))


@pytest.mark.parametrize(
    ("mode", "version", "verdict"), [("l4", 4, "opened"), ("l2", 4, "bridged"), ("l3", 6, "tunnelled")]
)
@pytest.mark.skipif(not shutil.which("tshark"), reason="needs tshark")
def test_a_standby_shows_the_holders_packets(lab: Lab, tmp_path: Path, mode: str, version: int, verdict: str) -> None:
    holder, standby = holder_and_standby(lab)
    client, service = lab.topology.usual_client.links[0].address(version), lab.options.service(mode).name
    with capturing(lab, standby, "--client", client, "-w", str(file := tmp_path / "a.pcapng")) as process:
        clients.curl(lab, clients.endpoint_of(lab, mode, version), 1)
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == 0
        assert process.stderr.read().endswith(b" packets captured, 0 missed\n")
    assert not is_tapped(lab, holder)
    fields = ["-Tfields", "-eframe.comment", "-ehttp.request.method", "-ehttp.response.code"]
    rows = subprocess.run(["tshark", "-r", file, *fields], capture_output=True, text=True, check=True).stdout
    assert f"{verdict}: before gale on {holder}, service {service}\t" in rows
    assert f"{verdict}: after gale on {holder}, service {service}\t" in rows
    assert "\tGET\t" in rows
    assert (f"returned: after gale on {holder}" in rows) == (mode == "l4")
    assert f"client {client}/" in json.dumps(Ctl.of(lab).json("events"))


@pytest.mark.skipif(not shutil.which("tcpdump"), reason="needs tcpdump")
def test_a_pipe_gets_packets_at_once_and_its_end_ends_the_capture(lab: Lab) -> None:
    holder, standby = holder_and_standby(lab)
    with capturing(lab, standby, "--verdict", "opened", "-w", "-") as process:
        reader = ["timeout", str(WAIT_S), "tcpdump", "-nc2", "-r", "-"]
        with subprocess.Popen(reader, stdin=process.stdout, stdout=subprocess.PIPE, text=True) as tcpdump:
            process.stdout.close()
            clients.curl(lab, clients.endpoint_of(lab, "l4", 4), 1)
            assert tcpdump.stdout.read().count("Flags [S]") == 2
        assert process.wait(WAIT_S) == 0
    assert not is_tapped(lab, holder)


@pytest.mark.discards
def test_without_a_quorum_and_without_gale_lb(lab: Lab) -> None:
    holder, _ = holder_and_standby(lab)
    request = partial(clients.missing_answer, lab, lab.topology.endpoints[0], client=lab.topology.usual_client.name)
    for name in {"lb-0", "lb-1", "lb-2"} - {holder}:
        lab.kill(name)
    with capturing(lab, holder, "--verdict", "opened") as process:
        until(request, WAIT_S)
        assert b" opened " in process.stdout.readline()
        lab.kill(holder)
        assert is_tapped(lab, holder)
        assert process.wait(WAIT_S) == 3
        assert process.stderr.read().count(b"not capturing: ") == 2

    def is_still_tapped() -> bool:
        request()  # The kernel notices a deadline with the next packet.
        return is_tapped(lab, holder)

    until_equal(is_still_tapped, False, 10, 0.2)
