"""Tests how lb.toml takes over entries that were made with gale-ctl, and that it leaves those of programs alone."""

import random
from typing import Any

import pytest

from gale.core.changes.edits import adoption
from gale.core.changes.file_edits import EditRefusedError, _past_revisions, replacement
from gale.core.changes.owners import merged, owner_of, undo, with_file_defaults
from gale.core.config.config_change import FILE, OPERATOR, Change
from gale.core.state.commands import Configure
from gale.core.state.outcome import Rejected
from tests.unit.edited_files import FIRST, FLOATING, SHOP, Cluster, adding, changing, read
from tests.unit.states import A, B

API = {"name": "api", "port": 90, "nodes": ["10.1.0.5"]}
POD = {"name": "pod", "port": 91, "nodes": ["10.1.0.6"]}
API_TABLE = '[[service]]\nname = "api"\nport = 90\nnodes = ["10.1.0.5"]\n'
POD_TABLE = '[[service]]\nname = "pod"\nport = 91\nnodes = ["10.1.0.6"]\n'
SLOW_API = changing('"api"\n', '"api"\nslow_start = "9s"\n')


@pytest.fixture
def cluster() -> Cluster:
    """Provide a cluster with a service of each kind of owner, in which A has loaded an export."""
    cluster = Cluster()
    assert not cluster.set(API)
    assert not cluster.set(POD, owner="kubernetes")
    assert not cluster.reload(A, lambda _: cluster.exported())
    return cluster


def owners(cluster: Cluster) -> dict[str, str]:
    return {name: owner_of(cluster.state, f"service {name}") for name in cluster.state.shared.by_name}


def adopt(cluster: Cluster, *services: str, owner: str = OPERATOR) -> None:
    change = adoption(cluster.state, owner, services)
    assert change
    assert not cluster.change(with_file_defaults(cluster.state, change))


def test_saving_an_export_takes_nothing(cluster: Cluster) -> None:
    cluster.reload(A, adding(SHOP))
    assert owners(cluster) == {"web": FILE, "shop": FILE, "api": OPERATOR, "pod": "kubernetes"}


def test_an_edit_takes_the_service_and_keeps_what_a_command_has_changed_since(cluster: Cluster) -> None:
    assert not cluster.set(API | {"port": 92})
    before = cluster.state.owners
    assert cluster.reload(A, SLOW_API) == ("service api: owner operator -> lb.toml; slow_start none -> 9000ms",)
    assert (cluster.state.file.by_name["api"].port, cluster.state.history[-1].owner) == (92, FILE)
    assert cluster.restored() == cluster.state
    assert not cluster.change(undo(cluster.state))
    assert cluster.state.owners == before


@pytest.mark.parametrize("comments", ["", "# This file is in git.\n\n"])
def test_an_export_can_be_edited_before_its_first_reload(cluster: Cluster, comments: str) -> None:
    cluster.reload(B, lambda _: comments + SLOW_API(cluster.exported()))
    assert cluster.state.file.by_name["api"].slow_start_ms == 9_000


def test_undoing_a_larger_edit_restores_the_service_that_it_took(cluster: Cluster) -> None:
    before = cluster.state.shared.digest
    cluster.reload(A, lambda text: SLOW_API(text) + SHOP)
    assert not cluster.change(undo(cluster.state))
    assert (cluster.state.shared.digest, owners(cluster)["api"]) == (before, FILE)


def test_another_service_of_the_same_name_replaces_nothing(cluster: Cluster) -> None:
    with pytest.raises(EditRefusedError, match="service api: port is 99 in the file and 90 in the cluster"):
        cluster.reload(B, adding(API_TABLE.replace("90", "99")))


def test_no_edit_takes_a_service_from_a_program(cluster: Cluster) -> None:
    with pytest.raises(ValueError, match="service pod: belongs to kubernetes: change it there"):
        cluster.reload(A, lambda text: SLOW_API(text).replace("port = 91", "port = 99"))
    with pytest.raises(ValueError, match="belongs to kubernetes: to take it, add --owner kubernetes"):
        adopt(cluster, "pod")
    adopt(cluster)
    assert owners(cluster) == {"web": FILE, "api": FILE, "pod": "kubernetes"}


def test_a_change_cannot_take_an_entry_that_it_lacks(cluster: Cluster) -> None:
    assert not cluster.change(Change(FILE, read(FIRST + SHOP).shared.services, takes=("service pod",)))
    assert owners(cluster)["pod"] == "kubernetes"


def test_an_export_does_not_bring_back_what_a_program_has_removed(cluster: Cluster) -> None:
    saved = cluster.exported()
    assert not cluster.set(owner="kubernetes", whole=True)
    assert cluster.reload(B, lambda _: saved + SHOP) == ("service shop: added",)
    assert not cluster.reload(B, adding("# no change\n"))


def test_deleting_a_copy_is_reported_and_removes_nothing_until_it_is_adopted(cluster: Cluster) -> None:
    without = changing(POD_TABLE, "")(changing(API_TABLE, "")(cluster.texts[A]))
    assert set(cluster.plan(A, without).lagging) == {"service api of operator", "service pod of kubernetes"}
    adopt(cluster, "api")
    assert cluster.reload(A, lambda _: without) == ("service api: removed",)


def test_a_file_that_never_had_an_adopted_service_does_not_remove_it(cluster: Cluster) -> None:
    adopt(cluster)
    assert cluster.reload(B, adding(SHOP)) == ("service shop: added",)


def test_a_node_and_the_services_that_use_it_are_handed_over_only_together(cluster: Cluster) -> None:
    assert not cluster.set({"name": "pool", "port": 92}, node=[{"name": "own", "address": "10.1.0.7", "weight": 2}])
    cluster.reload(A, lambda _: cluster.exported())
    with pytest.raises(ValueError, match="node own: belongs to operator: run gale-ctl config adopt"):
        cluster.reload(A, changing("weight = 2", "weight = 3"))
    with pytest.raises(ValueError, match="service pool: belongs to operator: run gale-ctl config adopt"):
        cluster.reload(A, changing("port = 92", "port = 93"))
    with pytest.raises(ValueError, match="name no service, to hand over everything together"):
        adopt(cluster, "pool")
    adopt(cluster)
    assert cluster.reload(A, changing("weight = 2", "weight = 3")) == ("node own: weight 2 -> 3",)


@pytest.mark.parametrize("services", [(), ("api", "local")])
@pytest.mark.parametrize("floats", [False, True])
def test_adoption_changes_no_address_or_member_and_can_be_undone(services: tuple[str, ...], floats: bool) -> None:
    cluster = Cluster()
    cluster.reload(A, adding(FLOATING * floats + SHOP))
    tables: list[dict[str, Any]] = [API, {"name": "pool", "port": 92}, API | {"name": "local", "port": 93}]
    tables[2]["addresses"] = ["own"]
    nodes = [{"name": "own", "address": "10.1.0.7"}, {"name": "idle", "address": "10.1.0.8", "services": ["gone"]}]
    assert not cluster.set(*tables, node=nodes)
    cluster.admit()

    def in_force() -> dict[str, object]:
        return {name: (service, cluster.serving(name)) for name, service in cluster.state.shared.by_name.items()}

    before, former = in_force(), cluster.state.owners
    adopt(cluster, *services)
    assert in_force() == before
    assert {name for name, owner in owners(cluster).items() if owner == FILE} == {"web", "shop"} | (
        set(services) or {"api", "pool", "local"}
    )
    assert not cluster.reload(B, lambda _: cluster.exported())
    assert not cluster.change(undo(cluster.state))
    assert {owner: owned.digest for owner, owned in cluster.state.owners.items()} == {
        owner: owned.digest for owner, owned in former.items()
    }


def test_a_file_that_replaces_everything_takes_only_what_was_edited(cluster: Cluster) -> None:
    def takes(text: str) -> tuple[str, ...]:
        change = replacement(cluster.state, A, read(text).shared, cluster.kept[A])
        assert not isinstance(cluster.put(Configure(0, change, file="any", edited=True), B), Rejected)
        return change.takes

    assert takes(cluster.texts[A] + SHOP) == ()
    assert takes(SLOW_API(cluster.texts[A])) == ("service api",)


@pytest.mark.parametrize("seed", range(5))
def test_the_history_rebuilds_every_revision_across_changes_of_owner(seed: int) -> None:
    cluster, chance = Cluster(), random.Random(seed)
    seen = {1: read(FIRST).shared.digest}
    for step in range(30):
        name = chance.choice("abc")
        is_operators = owner_of(cluster.state, f"service {name}") == OPERATOR
        if is_operators and chance.random() < 0.3:
            adopt(cluster, name)
        elif is_operators and chance.random() < 0.5:
            cluster.reload(A, lambda _: cluster.exported())
            cluster.reload(A, changing(f'"{name}"\n', f'"{name}"\nslow_start = "9s"\n'))
        elif owner_of(cluster.state, f"service {name}") == FILE:
            assert not cluster.change(Change(FILE, remove=(f"service {name}",)))
        else:
            assert not cluster.set({"name": name, "port": 100 + step})
        seen[cluster.state.revision] = cluster.state.shared.digest
    rebuilt = {number: merged(past, cluster.state.shared).digest for number, past in _past_revisions(cluster.state)}
    assert rebuilt == seen
