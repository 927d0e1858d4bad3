"""Tests the size limit of log entries, which must be the same for the leader, the followers and the files."""

from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import gale
from gale.cli.lb import main
from gale.codec.changes import parts
from gale.codec.commands import encode
from gale.config import load_lb
from gale.core.admin.admin_commands import truncate_texts
from gale.core.config.config_change import FILE, Change, joined
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.replication.log_limits import (
    ENTRY_MAX,
    EPOCH_MAX,
    SEQUENCE_MAX,
    TIME_MAX,
    announced,
    announcement_bytes,
    check_entry,
    too_long,
)
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import (
    AdminCommand,
    Announce,
    AuditInfo,
    Configure,
    Noted,
    Passed,
    Proposal,
    ProposalId,
    Report,
)
from tests.unit.strategies import orders, put

TEXT = st.text(st.characters(codec="utf-8"), max_size=200)
PORTS = st.integers(1, 65_535)
TIMES = st.integers(0, 1 << 52)
SERVICES = st.builds(
    Service,
    name=TEXT,
    port=PORTS,
    target_port=PORTS,
    addresses=st.lists(TEXT, max_size=3).map(tuple),
    protocols=st.sampled_from([("tcp",), ("tcp", "udp")]),
    mode=st.sampled_from(["l2", "l3", "l4"]),
    tunnel=st.sampled_from(["ipv4", "ipv6"]),
    affinity=st.sampled_from(["none", "client"]),
    slow_start_ms=TIMES,
    ports=st.lists(TEXT, max_size=3).map(tuple),
)
SHARED = st.builds(
    SharedConfig,
    st.builds(HealthPolicy, st.integers(0, 1_000), TIMES, st.integers(-1, 1_000_000), TIMES),
    st.lists(SERVICES, max_size=8).map(tuple),
)


@pytest.mark.release
@given(SHARED, TEXT, TEXT, TEXT, st.lists(TEXT, max_size=7))
def test_the_computed_size_of_an_announcement_equals_its_encoded_size(
    shared: SharedConfig, load_balancer: str, api: str, version: str, members: list[str]
) -> None:
    announcement = Announce(TIME_MAX, load_balancer, api, version, shared, True, True, tuple(members))
    entry = b"\0" + encode(Proposal(ProposalId(load_balancer, EPOCH_MAX, SEQUENCE_MAX), announcement))
    empty = sum(not text for text in (load_balancer, load_balancer, api, version))
    empty += sum(not service.name for service in shared.services)
    assert 0 <= announcement_bytes(load_balancer, api, version, shared, members) - len(entry) <= 2 * empty + 4


def lb_toml(folder: Path, services: int, name: int) -> Path:
    """Write an lb.toml with this many services, whose names have this many letters."""
    head, _, _ = (Path(__file__).parents[3] / "cmd/lb.toml").read_text().partition("[[service]]")
    entries = [
        f'[[service]]\nname = "{number:0{name}}"\nport = 80\n'
        f'addresses = ["2001:db8:1234:5678:9abc:def0:1234:{number:x}"]\n'
        for number in range(1, services + 1)
    ]
    file = folder / "lb.toml"
    file.write_text(head + "\n" + "\n".join(entries))
    return file


def test_a_service_that_is_too_large_for_an_entry_is_refused_in_one_line(tmp_path: Path) -> None:
    file = lb_toml(tmp_path, 1, 3)
    file.write_text(file.read_text() + f"nodes = {[f'{number:060}' for number in range(300)]}\n")
    result = CliRunner().invoke(main, ["--config", str(file), "--check"])
    assert result.exit_code == 2
    assert result.stderr.startswith(f"gale-lb: {file}: service 001: comes to 19")


@pytest.mark.thorough("its input is large")
def test_a_configuration_of_any_size_can_be_announced_and_proposed(tmp_path: Path) -> None:
    config = load_lb(lb_toml(tmp_path, 400, 33))
    origin = ProposalId(config.quorum[0], EPOCH_MAX, SEQUENCE_MAX)
    for count in range(160, 180):
        file = replace(config.shared, services=config.shared.services[:count])
        shared = announced(file, config.quorum)
        announcement = Announce(
            TIME_MAX, origin.proposer, origin.proposer, gale.__version__, shared, True, True, config.quorum
        )
        check_entry(b"\0" + encode(Proposal(origin, announcement)))
        assert shared.hash == file.hash
    assert shared.abridged
    change, given = Change.to(FILE, config.shared), AuditInfo("\N{ROCKET}" * 120, "\N{ROCKET}" * 200)
    for part in parts(change):
        check_entry(b"\0" + encode(Proposal(origin, Configure(TIME_MAX, part, 511, True, "f" * 16, True, given))))
    assert joined(list(parts(change))) == change


def test_an_admin_command_with_the_longest_texts_fits() -> None:
    long = "\N{SNOWMAN}" * 20_000
    order = truncate_texts(Noted(TIME_MAX, long, long, long, long, AuditInfo(long, long)))
    assert not too_long(1 + len(encode(Proposal(ProposalId("10.0.0.1:9090", EPOCH_MAX, SEQUENCE_MAX), order))))


@given(orders)
def test_a_truncated_command_records_the_same_event(order: AdminCommand) -> None:
    state, _ = put(ClusterState(), Report(0, "a", (Passed(NodeInfo("a", "10.1.0.1"), 1),)))
    assert put(state, order) == put(state, truncate_texts(order))


@pytest.mark.parametrize("entry", [b"", b"\2x", bytes(ENTRY_MAX + 1)])
def test_entries_that_no_load_balancer_accepts_are_refused(entry: bytes) -> None:
    with pytest.raises(ValueError, match=r"unknown kind|comes to 16385 bytes .* 16384 fit"):
        check_entry(entry)
    assert check_entry(bytes(ENTRY_MAX)) == bytes(ENTRY_MAX)
