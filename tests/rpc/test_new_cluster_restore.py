"""Tests restoring the backup of a lost cluster in a new one: at its first start, and with gale-ctl restore."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

import gale
from gale.codec.backup import pack_backup, unpack_backup
from gale.config.lb import parse_lb
from gale.core.backup import Origin, main_floating, readdressed
from gale.core.changes.validation import Reserved
from gale.core.cluster.roster import VOTER, Roster, RosterEntry
from gale.core.state.commands import AuditInfo, SetRoster
from gale.core.steps import at_once
from gale.lb.cluster import first_restore
from gale.lb.cluster.backups import StateBackups
from gale.lb.cluster.first_restore import FirstRestore
from gale.lb.cluster.founding import START_BACKUP
from tests.rpc.box import ADDRESS, Box, load_balancer
from tests.rpc.ctl import ctl
from tests.support.timeouts import eventually

OLD, NEW = "192.0.2.50", "198.51.100.50"
ORIGIN = Origin(1, ADDRESS, gale.__version__)


def cluster(directory: Path, address: str):
    text = '[public_interface]\nnet_interface_public = "eth0"\nclients_port = false\n'
    text += f'[[floating_address]]\npublic = ["{address}"]\nsource = ["{address}"]\n'
    return load_balancer(shared=parse_lb(directory, text).shared, configures=True, directory=directory)


async def manage(box: Box) -> None:
    await eventually(lambda: box.consensus.state.revision == 1)
    await box.consensus.propose(SetRoster(0, Roster(1, (RosterEntry(ADDRESS, "key", VOTER),))))


@pytest.fixture
async def backup(tmp_path: Path):
    """Return the backup of a lost cluster, which had two services and a drained load balancer."""
    async with cluster(tmp_path, OLD) as box:
        await manage(box)
        await ctl(box, "service", "set", "web", "--port", "80")
        await ctl(box, "service", "set", "shop", "--port", "81", "--owner", "team", "--address", OLD)
        state = replace(box.consensus.state, drained=frozenset({ADDRESS}))
    (tmp_path / "gale.backup").write_bytes(at_once(pack_backup(state, ORIGIN)))
    await asyncio.sleep(0.002)  # Two clusters never begin in the same millisecond.
    return tmp_path / "gale.backup"


async def test_a_restore_neither_drains_a_new_machine_nor_takes_its_address_unasked(backup: Path) -> None:
    async with cluster(backup.parent, NEW) as box:
        await manage(box)
        assert f"lacks this cluster's floating address {NEW}" in await ctl(box, "restore", str(backup), code=1)
        assert "not drained, as it is another machine" in await ctl(box, "restore", "--force", str(backup))
        assert (box.consensus.state.shared.default_addresses, box.consensus.state.drained) == ((OLD,), set())
        # The cluster now has the backup's history, so this is a restore of its own backup.
        assert f"load balancer {ADDRESS}: drained" in await ctl(box, "restore", "--force", str(backup))


async def test_a_restore_right_after_the_start_waits_for_the_first_configuration(backup: Path) -> None:
    async with cluster(backup.parent, OLD) as box:
        assert not box.consensus.state.config_in_log
        backups = StateBackups(box.controller.local, box.controller.scheduler, backup.parent, Reserved())
        content = await asyncio.to_thread(backup.read_bytes)
        await backups.restore(await backups.read(content), content, AuditInfo(), force=False, dry_run=False)
        assert box.consensus.state.shared.by_name.keys() == {"web", "shop"}


async def test_nothing_is_forwarded_before_the_first_restore(backup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(first_restore, "RETRY_MS", 10)
    monkeypatch.setattr(first_restore, "CHECKS_WITHIN_MS", 0)
    saved = at_once(unpack_backup(await asyncio.to_thread(backup.read_bytes))).state
    content = at_once(pack_backup(readdressed(saved, main_floating(saved, NEW), NEW, NEW, 1), ORIGIN))
    file = backup.with_name(START_BACKUP)
    file.write_bytes(content[:-1])
    async with cluster(backup.parent, NEW) as box:
        controller = box.controller
        feature = FirstRestore(
            controller.local,
            StateBackups(controller.local, controller.scheduler, backup.parent, Reserved()),
            backup.parent,
        )
        controller.features.append(feature)
        controller.new_reconciler(is_held_back=feature.blocks_forwarding)
        await eventually(lambda: any("checksum is wrong" in condition.text for condition in feature.conditions()))
        assert not controller.programmed.attached
        file.write_bytes(content)
        await eventually(lambda: controller.programmed.attached)
        services = box.consensus.state.shared.services
        assert {service.name: service.addresses for service in services} == {"web": (NEW,), "shop": (NEW,)}
        await eventually(lambda: not file.exists())
        assert not tuple(feature.conditions())
