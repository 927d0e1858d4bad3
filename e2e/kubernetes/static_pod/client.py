"""Uses the API servers through the endpoint. Unlike kubectl, this client hides no failure by trying again."""

import base64
import json
import ssl
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import Any

import yaml

from e2e.kubernetes.static_pod.machines import SANDBOX_IMAGE, Machine
from e2e.kubernetes.static_pod.recipe import ENDPOINT
from gale_lab import netns
from tests.support.waiting import STARTS_WITHIN_S, until

DEFAULT = "/api/v1/namespaces/default"
ANSWERS_WITHIN_S = 30


class Client:
    """A Client connects from a network namespace, with the administrator's certificate from `machine`."""

    def __init__(self, namespace: str, machine: Machine) -> None:
        self._namespace = namespace
        user = yaml.safe_load(machine.path("/etc/kubernetes/admin.conf").read_text())["users"][0]["user"]
        identity = machine.folder / "admin.pem"
        identity.write_bytes(b"".join(map(base64.b64decode, user.values())))
        self._tls = ssl.create_default_context(cafile=machine.path("/etc/kubernetes/pki/ca.crt"))
        self._tls.load_cert_chain(identity)

    def _connect(self) -> HTTPSConnection:
        connection = HTTPSConnection(ENDPOINT, 6443, timeout=ANSWERS_WITHIN_S, context=self._tls)
        netns.inside(self._namespace, connection.connect)
        return connection

    def call(self, path: str, body: object = None) -> Any:
        """Get an object, or create one if there is a `body`."""
        with closing(self._connect()) as connection:
            connection.request("POST" if body else "GET", path, body and json.dumps(body))
            answer = connection.getresponse()
            if answer.status >= 300:
                raise HTTPException(answer.read().decode())
            return json.load(answer)

    def await_answers(self) -> None:
        def failure() -> str | None:
            try:
                for _ in range(10):
                    self.call(f"{DEFAULT}/serviceaccounts/default")
            except (OSError, HTTPException) as error:
                return repr(error)
            return None

        until(failure, STARTS_WITHIN_S, pause_s=1)

    @contextmanager
    def watches(self, servers: int = 3) -> Iterator[dict[str, HTTPResponse]]:
        """Open a watch on this many API servers. The keys are the machines' names, from their certificates."""
        opened: dict[str, HTTPResponse] = {}

        def missing() -> str | None:
            connection = stack.enter_context(closing(self._connect()))
            (name,) = (name for _, name in connection.sock.getpeercert()["subjectAltName"] if name.startswith("cp-"))
            connection.request("GET", f"{DEFAULT}/configmaps?watch=true")
            opened[name] = connection.getresponse()
            return None if len(opened) == servers else f"only {list(opened)} get connections"

        with ExitStack() as stack:
            until(missing, within_s=10, pause_s=0.2)
            yield opened

    def assert_open(self, *groups: dict[str, HTTPResponse]) -> None:
        """Create an object, and require that every watch reports it."""
        name = uuid.uuid4().hex
        self.call(f"{DEFAULT}/configmaps", {"metadata": {"name": name}})
        for watches in groups:
            for server, watch in watches.items():
                assert any(name.encode() in line for line in watch), f"the watch on {server} has ended"

    @contextmanager
    def failing_no_request(self) -> Iterator[None]:
        """Make requests on new connections during the block, and require that all are answered."""
        ended, answers, failures = threading.Event(), [], []

        def request() -> None:
            while not ended.wait(0.25):
                try:
                    answers.append(self.call("/version"))
                except (OSError, HTTPException) as error:
                    failures.append(error)

        thread = threading.Thread(target=request)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
        assert answers
        assert not failures, failures

    def assert_kubelets_work(self, *machines: Machine) -> None:
        """Have each kubelet run a pod that connects to the endpoint, and report its success."""
        command = ["busybox", "nc", "-w", str(ANSWERS_WITHIN_S), ENDPOINT, "6443", "-e", "busybox", "true"]
        container = {"name": "connect", "image": SANDBOX_IMAGE, "imagePullPolicy": "Never", "command": command}
        container["terminationMessagePolicy"] = "FallbackToLogsOnError"
        spec = {"restartPolicy": "Never", "containers": [container], "tolerations": [{"operator": "Exists"}]}
        names = {f"{machine.name}-{uuid.uuid4().hex}": machine.name for machine in machines}
        for name, node in names.items():
            self.call(f"{DEFAULT}/pods", {"metadata": {"name": name}, "spec": {**spec, "nodeName": node}})

        def unfinished() -> str | None:
            statuses = {name: self.call(f"{DEFAULT}/pods/{name}")["status"] for name in names}
            phases = {name: status["phase"] for name, status in statuses.items()}
            assert "Failed" not in phases.values(), json.dumps(statuses)
            return None if set(phases.values()) == {"Succeeded"} else str(phases)

        until(unfinished, STARTS_WITHIN_S, pause_s=1)
