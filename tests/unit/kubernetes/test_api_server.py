"""Tests how gale-kubernetes handles credentials and a misbehaving API server, which is a mock on loopback."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

pytest.importorskip("lightkube", reason="needs lightkube: scripts/install --dev")

from gale.core.config.keys import InvalidKeyError, from_table
from gale.errors import ConfigError, GaleError, NoAnswerError
from gale.kubernetes import api_server
from gale.kubernetes.api_server import BusyError, KubeApi
from gale.kubernetes.config import KubernetesConfig
from gale.kubernetes.loop import KubernetesLoop, ServerRotation
from gale.web.kubernetes_site import KubernetesSite
from tests.support.timeouts import eventually
from tests.unit.net.scripted_server import server as scripted

SECRET = "hunter2hunter2"
PLUGIN = {"apiVersion": "client.authentication.k8s.io/v1", "command": "sh"}


def kubeconfig(folder: Path, user: dict[str, Any], **cluster: str) -> str:
    parts = {
        "cluster": {"server": "https://127.0.0.1:1"} | cluster,
        "user": user,
        "context": {"cluster": "a", "user": "a"},
    }
    lists = {f"{kind}s": [{"name": "unused", kind: None}, {"name": "a", kind: part}] for kind, part in parts.items()}
    (folder / "kubeconfig").write_text(json.dumps({"current-context": "a", **lists}))
    return str(folder / "kubeconfig")


@asynccontextmanager
async def mock_api(folder: Path, head: str, body: str = "") -> AsyncIterator[tuple[KubeApi, list[bytes]]]:
    """Yield a client of a server that gives one answer to every request, and the list of these requests."""
    answer = f"HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    async with scripted(answer.encode(), requests=(requests := [])) as port:
        url = f"http://127.0.0.1:{port}"
        async with aclosing(await KubeApi.open(kubeconfig(folder, {"token": f"{SECRET}\n"}, server=url))) as api:
            yield api, requests


@pytest.mark.parametrize(
    ("user", "cluster", "words"),
    [
        ({"token": f"{SECRET}\nmore"}, {}, "token has a space, a line break"),
        ({"token": f"{SECRET}\N{HORIZONTAL ELLIPSIS}"}, {}, "outside ASCII"),
        ({"token": [SECRET]}, {}, "token"),
        ({"tokenFile": "broken"}, {}, "tokenFile has a space"),
        ({"tokenFile": SECRET}, {}, "the file in tokenFile cannot be read"),
        ({"client-certificate-data": SECRET[:-1]}, {}, "is not base64"),
        ({"client-certificate": "broken", "client-key": "broken"}, {}, "a matching pair"),
        ({"exec": PLUGIN | {"args": ["-c", f"echo {SECRET}"]}}, {}, "printed no ExecCredential"),
        ({"exec": PLUGIN | {"args": ["-c", f"echo {SECRET} >&2; exit 3"]}}, {}, "ended with code 3"),
        ({"exec": PLUGIN | {"args": ["-c", f"""echo '{{"status": {{"token": "{SECRET} x"}}}}'"""]}}, {}, "has a space"),
        ({"exec": PLUGIN | {"command": "./none"}}, {}, "cannot be started"),
        ({"auth-provider": {"config": {"id-token": SECRET}}}, {}, "auth-provider is not supported"),
        ({}, {"server": f"https://me:{SECRET}@127.0.0.1:1"}, "without a password"),
        ({}, {"proxy-url": f"socks5://me:{SECRET}@127.0.0.1:1"}, "HTTP proxy"),
    ],
)
async def test_a_malformed_credential_is_named_and_never_shown(
    tmp_path: Path, user: dict[str, Any], cluster: dict[str, str], words: str
) -> None:
    (tmp_path / "broken").write_text(f"{SECRET} {SECRET}")
    with pytest.raises(ConfigError, match=words) as raised:
        await KubeApi.open(kubeconfig(tmp_path, user, **cluster))
    assert SECRET[:7] not in str(raised.value)


async def test_a_credential_that_the_server_repeats_is_hidden(tmp_path: Path) -> None:
    async with mock_api(tmp_path, "401 Unauthorized", f"bad token {SECRET}") as (api, requests):
        with pytest.raises(GaleError, match=r"bad token \*\*\*: renew"):
            await api.list_all()
    assert f"Authorization: Bearer {SECRET}\r\n".encode() in requests[0]


@pytest.mark.parametrize("server", ["https://10.0.0.1:64x3", "https://", "https://[::1", "https://a b", "10.0.0.1"])
def test_a_wrong_server_is_blamed_on_its_key(server: str) -> None:
    with pytest.raises(InvalidKeyError, match="servers"):
        from_table(
            KubernetesConfig, {"servers": [server], "pool": [{"name": "a", "ranges": ["192.0.2.1"], "mode": "l2"}]}
        )


async def test_watches_that_end_at_once_are_paced_and_then_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = time.monotonic()
    monkeypatch.setattr(api_server, "REOPEN_S", 0.02)
    monkeypatch.setattr(api_server, "time", type("Stopped", (), {"monotonic": lambda: now_s, "time": time.time}))
    async with mock_api(tmp_path, "200 OK") as (api, requests):
        api._versions["nodes"] = "1"
        with pytest.raises(NoAnswerError, match="ends each watch at once"):
            await api.watch("nodes", lambda: None)
    assert (len(requests), api.watches_are_stable) == (3, False)


@pytest.mark.parametrize("kind", ["seconds", "date", "event"])
@pytest.mark.parametrize("call", ["list", "watch"])
async def test_retry_after_is_read(tmp_path: Path, kind: str, call: str) -> None:
    status = {"code": 429, "message": "busy", "details": {"retryAfterSeconds": 200}}
    head, body = {
        "seconds": ("429 Too Many Requests\r\nRetry-After: 200", ""),
        "date": (
            f"503 Away\r\nRetry-After: {format_datetime(datetime.now(UTC) + timedelta(seconds=200), True)}",
            "<p>",
        ),
        "event": ("429 Busy", json.dumps(status))
        if call == "list"
        else ("200 OK", json.dumps({"type": "ERROR", "object": status}) + "\n"),
    }[kind]
    async with mock_api(tmp_path, head, body) as (api, _):
        api._versions["nodes"] = "1"
        with pytest.raises(BusyError) as raised:
            await (api.list_all() if call == "list" else api.watch("nodes", lambda: None))
    assert 100 < raised.value.retry_after_s <= 200


def test_failed_servers_are_retried_with_back_off_and_not_before_retry_after() -> None:
    rotation, now_s, asked = ServerRotation(["busy", "dead"]), 0.0, list[tuple[str, float]]()
    while now_s < 59:
        asked.append((rotation.server, now_s))
        now_s += rotation.failed(now_s, 30 if rotation.server == "busy" else 0)
    busy, dead = ([at_s for server, at_s in asked if server == name] for name in ("busy", "dead"))
    assert (len(busy), busy[1] >= 30, dead[0]) == (2, True, 1)
    assert 7 <= len(dead) <= 10


async def test_the_loop_continues_after_a_failed_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.11.2 leaves a task marked as cancelled when a child of its TaskGroup fails. A timeout then ended it."""
    attempts = []

    async def fail() -> None:
        raise NoAnswerError("no answer in time")

    async def follow(*_: object) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.sleep(1)
        attempts.append(time.monotonic())
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    pools = [{"name": "a", "ranges": ["192.0.2.1"], "mode": "l2"}]
    config = from_table(KubernetesConfig, {"kubeconfig": kubeconfig(tmp_path, {"token": SECRET}), "pool": pools})
    loop = KubernetesLoop(config, Mock(), KubernetesSite())
    monkeypatch.setattr(loop, "_role", AsyncMock(return_value=1))
    monkeypatch.setattr(loop, "_follow", follow)
    monkeypatch.setattr(ServerRotation, "failed", lambda *_: 0)
    running = asyncio.create_task(loop.run())
    await eventually(lambda: len(attempts) >= 3 or running.done())
    assert not running.done()
    running.cancel()
    await asyncio.wait([running])
