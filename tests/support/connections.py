"""Makes single connections and requests from the machines of a lab, and starts further servers on them.

The sockets belong to the test's own process. For continuous traffic, see `Lab.traffic` and clients.py.
"""

import socket
import ssl
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory

from gale_lab import netns
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from gale_lab.topology import CLIENTS_PORT
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until

Endpoint = tuple[str, int]
UNANSWERED = ""
"""A request without a response is counted under this name."""
POLL_TIMEOUT_S = 2.0
"""A request that is not expected to succeed, or not yet, is given up after this time."""


def service_addresses(lab: Lab) -> list[str]:
    """Return the address at which lb-0 serves clients, in each IP version. It may be a floating one."""
    return [address for _, address in lab.topology.lbs[0].serves]


def service_endpoint(lab: Lab, port: int = CLIENTS_PORT, version: int = 4, lb: str = "lb-0") -> Endpoint:
    return dict(lab.topology.instance(lb).serves)[version], port


def open_socket(lab: Lab, name: str, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a new socket on a machine, in the IP version of `address`."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    opened = netns.inside(lab.topology.instance(name).namespace, partial(socket.socket, family, kind))
    opened.settimeout(WAIT_S)
    return opened


# Clients


def connect(
    lab: Lab, name: str, to: Endpoint, kind: int = socket.SOCK_STREAM, *, source: str = "", timeout_s: float = WAIT_S
) -> socket.socket:
    with ExitStack() as on_error:
        connection = on_error.enter_context(open_socket(lab, name, to[0], kind))
        connection.settimeout(timeout_s)
        if source:
            connection.bind((source, 0))
        connection.connect(to)
        on_error.pop_all()
    return connection


def start_tls(connection: socket.socket, server_name: str | None = None) -> ssl.SSLSocket:
    """Make a client's handshake, and accept any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context.wrap_socket(connection, server_hostname=server_name)


def ask(connection: socket.socket, path: str = "/", body: bytes | None = None) -> bytes:
    """Send an HTTP request on a connection that stays open, and return the body of the response."""
    with closing(HTTPConnection("localhost")) as http:
        http.sock = connection.dup()
        http.request("PUT" if body else "GET", path, body)
        return http.getresponse().read()


def node_of(connection: socket.socket) -> str:
    """Ask the lab's server at the other end of a connection for its name."""
    return ask(connection).decode().strip()


def connect_to_node(lab: Lab, to: Endpoint, node: str) -> socket.socket:
    """Open connections from the client until one is balanced to this node, and return that one."""
    for _ in range(300):
        with connect(lab, "client", to) as connection:
            if node_of(connection) == node:
                return connection.dup()
    raise AssertionError(f"no connection to {to} has reached {node}")


def responding_nodes(
    lab: Lab, to: Endpoint, count: int = 1, client: str = "client", *, source: str = "", timeout_s: float = WAIT_S
) -> Counter[str]:
    """Send requests on separate connections, and count each node's responses. The first failure ends them."""
    counts = Counter[str]()
    try:
        for _ in range(count):
            with connect(lab, client, to, source=source, timeout_s=timeout_s) as connection:
                counts[node_of(connection)] += 1
    except (OSError, HTTPException):
        counts[UNANSWERED] += 1
    return counts


def is_answered(lab: Lab, to: Endpoint, client: str = "client", source: str = "") -> bool:
    return UNANSWERED not in responding_nodes(lab, to, 1, client, source=source, timeout_s=POLL_TIMEOUT_S)


def await_served_by(lab: Lab, to: Endpoint, *nodes: str, client: str = "client") -> None:
    """Wait until 60 requests in a row are answered, and by exactly these nodes."""

    def missing() -> str | None:
        counts = responding_nodes(lab, to, 60, client, timeout_s=POLL_TIMEOUT_S)
        return None if counts.keys() == set(nodes) else f"{client} reaches {counts} at {to}, and not {nodes}"

    until(missing, within_s=30, pause_s=0.2)


def web_page(lab: Lab, name: str, path: str, port: int = 5556) -> str:
    """Return a page that a machine serves on loopback, by default gale-lb's. It is empty while nothing listens."""
    with suppress(ConnectionRefusedError), connect(lab, name, ("127.0.0.1", port)) as connection:
        return ask(connection, path).decode()
    return ""


# Servers


def listen(lab: Lab, name: str, port: int, kind: int = socket.SOCK_STREAM) -> socket.socket:
    """Return a server's socket for all addresses of a machine."""
    listener = open_socket(lab, name, "::", kind)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(("::", port))
    if kind == socket.SOCK_STREAM:
        listener.listen(1_024)
    return listener


@contextmanager
def answering(lab: Lab, name: str, port: int, answer: Callable[[socket.socket], object]) -> Iterator[None]:
    """Pass each connection to a machine's port to `answer`, in a thread of its own, and then close it."""

    def serve(connection: socket.socket) -> None:
        with suppress(OSError), connection:
            answer(connection)

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with listen(lab, name, port) as listener:
        listener.settimeout(None)
        accepting = threading.Thread(target=accept, daemon=True)
        accepting.start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            accepting.join()


@contextmanager
def serving(lab: Lab, name: str, command: Sequence[str], log: Path) -> Iterator[None]:
    """Run a server on a machine, in its own PID namespace so that its children end with it."""
    apart = ["unshare", "--pid", "--ipc", "--fork", "--mount-proc", "--kill-child", "sh", "-c", '"$@" & wait', "sh"]
    with (
        log.open("w") as output,
        subprocess.Popen(lab.command(name, [*apart, *command]), stdout=output, stderr=output, cwd="/") as running,
    ):
        try:
            yield
        finally:
            running.kill()


@contextmanager
def further_server(lab: Lab, name: str, at: Endpoint, answers_as: str) -> Iterator[None]:
    """Run another of the lab's HTTP servers on a machine. The block begins once it answers."""
    command = python("gale_lab.clients.server", "--name", answers_as, "--address", at[0], "--port", str(at[1]))
    with serving(lab, name, command, lab.store.log(f"{answers_as}-server")):
        until(lambda: None if answers_as in responding_nodes(lab, at, 1, name) else answers_as, STARTS_WITHIN_S, 0.1)
        yield


@contextmanager
def server_files(files: Mapping[str, str]) -> Iterator[Path]:
    """Yield a folder that every user can read, with these files and a certificate. HERE in a text is the folder."""
    with TemporaryDirectory(ignore_cleanup_errors=True) as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "queue").mkdir()  # Postfix does not make this itself.
        self_signed(folder)
        for file, text in files.items():
            (folder / file).parent.mkdir(exist_ok=True)
            (folder / file).write_text(text.replace("HERE", name) + "\n")
        yield folder


def self_signed(folder: Path, common_name: str = "gale") -> ssl.SSLContext:
    """Write a server's certificate and key to the files `crt` and `key`, and return a context that uses them."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -out crt -keyout key -subj"
    subprocess.run([*request.split(), f"/CN={common_name}"], cwd=folder, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "crt", folder / "key")
    return context
