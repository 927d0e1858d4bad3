"""Tests how edits of lb.toml are merged or refused when the load balancers' files lag behind the cluster."""

import asyncio
import random
from dataclasses import replace
from pathlib import Path

import pytest

import gale
from gale.codec.changes import decode_loaded
from gale.core.changes.file_edits import EditRefusedError, FileEdit, FileVersion
from gale.core.changes.owners import undo
from gale.core.config.config_change import FILE, OPERATOR, Change
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.commands import Configure
from gale.core.state.outcome import Rejected
from gale.lb.changes.loaded_files import LoadedFiles
from tests.unit.edited_files import FIRST, FLOATING, SHOP, Cluster, Edit, adding, changing, read
from tests.unit.states import A, B, C

HEAVIER, SLOWER = changing("weight = 1", "weight = 5"), changing('"5s"', '"6s"')
NO_WEB = changing('name = "web"\nport = 80', 'name = "other"\nport = 79')


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


UNRELATED = (
    HEAVIER,
    SLOWER,
    adding(SHOP),
    adding(FLOATING),
    adding('[[node]]\naddress = "10.1.0.2"\n'),
    adding('[[service]]\nname = "local"\nport = 82\naddresses = ["own"]\n'),
    changing('"10.1.0.1"\n', '"10.1.0.1"\nbackup = true\n'),
    changing("[node_health]\n", "[node_health]\nchecks_before_routing = 2\n"),
    changing("port = 80\n", "port = 8000\n"),
    changing('"web"\n', '"web"\ntarget_port = 8080\n'),
    changing('"web"\n', '"web"\nslow_start = "30s"\n'),
)


@pytest.mark.thorough("it tries many variations")
@pytest.mark.parametrize("version", [gale.__version__, "0.4.0"])
@pytest.mark.parametrize("seed", range(5))
def test_unrelated_edits_of_any_files_add_up(version: str, seed: int) -> None:
    cluster, chance = Cluster(version), random.Random(seed)
    # A file without a floating address cannot show the log that "own" was written out, so that edit comes later.
    edits = sorted(chance.sample(UNRELATED, len(UNRELATED)), key=lambda edit: edit is UNRELATED[5])
    for count, edit in enumerate(edits, 1):
        cluster.reload(chance.choice((A, B, C)), edit)
        assert cluster.has(*edits[:count])
    assert cluster.restored() == cluster.state


def test_the_same_edit_of_every_file_is_one_revision(cluster: Cluster) -> None:
    lines = [cluster.reload(me, HEAVIER) for me in (A, B, C)]
    assert (lines, cluster.state.revision) == ([("node 10.1.0.1: weight 1 -> 5",), (), ()], 2)


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (HEAVIER, changing("weight = 1", "weight = 7"), "node 10.1.0.1: weight is 7 in the file and 5 in the cluster"),
        (SLOWER, changing('"5s"', '"7s"'), "node_health: checks_timeout is 7000ms in the file and 6000ms in the"),
        (adding(SHOP), adding(SHOP.replace("81", "82")), "shop: port is 82 in the file and 81 in the cluster. To keep"),
        (NO_WEB, UNRELATED[-1], "service web is changed (slow_start = 30000ms) in the file and absent in the cluster"),
        (UNRELATED[-1], NO_WEB, "service web is removed in the file and changed (slow_start = 30000ms) in the cluster"),
        (adding("target_port = 1\n"), adding("target_port = 2\n"), "target_port is 2 in the file and 1 in the cluster"),
    ],
)
def test_two_values_for_one_key_are_refused_with_both(cluster: Cluster, first: Edit, second: Edit, words: str) -> None:
    cluster.reload(A, first)
    with pytest.raises(EditRefusedError) as refusal:
        cluster.reload(B, second)
    assert words in str(refusal.value)
    assert cluster.has(first)


def test_a_conflict_shows_no_password(cluster: Cluster) -> None:
    check = 'check = { http = "http://anna:SECRET-%s@10.1.0.1/" }\n'
    cluster.reload(A, adding(check % "one"))
    with pytest.raises(EditRefusedError, match="service web: check is") as refusal:
        cluster.reload(B, adding(check % "two"))
    assert "SECRET" not in str(refusal.value)


def test_both_ways_out_of_a_conflict_work(cluster: Cluster) -> None:
    cluster.reload(A, HEAVIER)
    cluster.reload(A, adding(SHOP))
    assert not cluster.reload(B, HEAVIER)
    assert cluster.reload(B, changing("weight = 5", "weight = 7")) == ("node 10.1.0.1: weight 5 -> 7",)
    assert cluster.reload(C, lambda _: cluster.exported().replace("weight = 7\n", "")) == (
        "node 10.1.0.1: weight 7 -> 1",
    )
    assert cluster.has(adding(SHOP))


def test_an_old_export_takes_back_only_what_this_file_had_changed(cluster: Cluster) -> None:
    saved = cluster.exported()
    cluster.reload(A, HEAVIER)
    cluster.reload(B, SLOWER)
    cluster.reload(A, lambda _: saved)
    assert cluster.has(SLOWER)


def test_an_export_repeats_other_owners_without_following_them(cluster: Cluster) -> None:
    assert not cluster.set({"name": "api", "port": 90}, {"name": "old", "port": 91})
    assert not cluster.reload(A, lambda _: cluster.exported())
    assert not cluster.set({"name": "api", "port": 92}, whole=True)
    assert cluster.reload(A, adding(SHOP)) == ("service shop: added",)
    assert cluster.state.owners[OPERATOR].by_name["api"].port == 92
    with pytest.raises(EditRefusedError, match="service api: port is 93 in the file and 92 in the cluster"):
        cluster.reload(A, changing("port = 90", "port = 93"))


def test_the_first_floating_address_names_every_service_that_moves(cluster: Cluster) -> None:
    cluster.reload(A, adding(SHOP))
    assert not cluster.set({"name": "api", "port": 90}, {"name": "stays", "port": 91, "addresses": ["192.0.2.1"]})
    assert set(cluster.reload(B, adding(FLOATING))) == {
        "floating_address 203.0.113.10: added",
        *(f"service {name}: addresses own -> 203.0.113.10" for name in ("web", "shop", "api of operator")),
    }


def test_what_was_undone_or_changed_by_a_command_stays_so(cluster: Cluster) -> None:
    cluster.reload(A, adding(SHOP))
    assert not cluster.change(undo(cluster.state))
    assert not cluster.change(Change(FILE, remove=("node 10.1.0.1",)))
    assert cluster.reload(A, SLOWER) == ("node_health: checks_timeout 5000ms -> 6000ms",)
    assert cluster.plan(A, cluster.texts[A]) == FileEdit(None, ("service shop", "node 10.1.0.1"))


def test_of_two_reloads_at_once_the_second_merges_again(cluster: Cluster) -> None:
    late = cluster.plan(B, SLOWER(FIRST)).change
    assert late
    cluster.reload(A, adding(SHOP))
    assert isinstance(cluster.put(Configure(0, late, file="late", edited=True), B), Rejected)
    cluster.reload(B, SLOWER)
    assert cluster.has(adding(SHOP), SLOWER)


def test_beside_version_0_4_the_change_names_no_revision_and_only_what_was_edited() -> None:
    expected = Change(FILE, health=HealthPolicy(checks_timeout_ms=6_000))
    assert Cluster("0.4.0").plan(B, SLOWER(FIRST)).change == expected


def test_after_an_upgrade_or_a_wiped_disk_the_history_has_the_last_file(cluster: Cluster) -> None:
    assert not cluster.set({"name": "api", "port": 90})
    cluster.reload(C, lambda _: cluster.exported())
    cluster.reload(A, adding(SHOP))
    cluster.kept = {B: [], C: []}
    cluster.reload(B, SLOWER)
    cluster.reload(C, adding('[[node]]\naddress = "10.1.0.2"\n'))
    assert cluster.has(adding(SHOP), SLOWER, UNRELATED[4])


def test_without_the_last_file_an_edit_is_refused_until_it_starts_from_an_export(cluster: Cluster) -> None:
    cluster.reload(A, adding(SHOP))
    cluster.reload(B, SLOWER)  # This file was never in force as a whole.
    cluster.kept[B] = []
    with pytest.raises(EditRefusedError, match=r"no longer has the lb\.toml .* gale-ctl config export"):
        cluster.reload(B, HEAVIER)
    cluster.reload(B, lambda _: cluster.exported().replace("port = 81", "port = 82"))
    assert cluster.has(adding(SHOP.replace("81", "82")), SLOWER)


def test_the_first_file_of_a_new_load_balancer_is_no_edit(cluster: Cluster) -> None:
    cluster.kept["10.0.0.4:9090"] = []
    assert cluster.plan("10.0.0.4:9090", FIRST + SHOP) == FileEdit(None, ("service shop",))


def test_loaded_files_survive_a_restart_and_the_noted_one_is_never_dropped(tmp_path: Path) -> None:
    versions = [replace(read(FIRST + SHOP.replace("81", str(port))), exported=port) for port in range(81, 88)]
    for version in versions:
        asyncio.run(LoadedFiles(tmp_path).keep(version, versions[0].shared.digest))
    assert LoadedFiles(tmp_path).versions == (*versions[:-4:-1], versions[0])
    assert (tmp_path / "loaded").stat().st_mode & 0o077 == 0, "checks may have passwords"
    content = (tmp_path / "loaded").read_bytes()
    for damaged in (b"", content[:10], content[:-1], content[:12] + b"\xff" * len(content)):
        (tmp_path / "loaded").write_bytes(damaged)
        assert LoadedFiles(tmp_path).versions == ()


def test_version_1_of_the_format_can_be_read() -> None:
    sample = bytes.fromhex(
        "67616c656c646401340000000a076c622e746f6d6c12180a03776562105018502a0374"
        "637032026c343a04697076342a0b0803108827180120e0d40338014007"
    )
    assert decode_loaded(sample) == (FileVersion(SharedConfig(services=(Service("web", 80, 80),)), 7),)


def test_a_file_that_a_reload_would_not_apply_is_enforced_after_a_fresh_export(cluster: Cluster) -> None:
    cluster.reload(A, lambda text: HEAVIER(text) + SHOP)
    assert not cluster.reload(B, lambda _: FIRST)
    cluster.reload(B, lambda _: cluster.exported())
    cluster.reload(B, lambda _: FIRST)
    assert cluster.has()
