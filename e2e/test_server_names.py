"""Tests routing by TLS server name with real clients, real TLS servers and a real gale-lb.

All tests share one lab. tests/packet/test_hellos.py has the hellos of other clients, in every order and size.
"""

import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from gale.config.writing import to_toml
from gale_lab.cluster import Lab
from tests.support.commands import needs
from tests.support.connections import connect, self_signed, serving, start_tls
from tests.support.ctl import Ctl
from tests.support.labs import COLOCATED, Labs
from tests.support.listed_nodes import edit, member_counts, mismatch
from tests.support.startup import start
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal, until_found

pytestmark = [pytest.mark.release, pytest.mark.timeout(300), needs("nginx", "curl")]

OPTIONS = replace(COLOCATED, load_balancers=1, colocated=1, floating=False, one_arm=False)
SHARED, NAMES_ONLY = 443, 444  # Only the first of these ports has a service without names.
SHOP, PAY, REST, LOCAL = range(8441, 8445)  # These are the servers' ports.
PATIENT = {"timeout": "30s"}


def service(name: str, target_port: int, *names: str, **keys: Any) -> dict[str, Any]:
    table = {"name": name, "port": SHARED, "target_port": target_port, "nodes": ["node-0"], **keys}
    return table | ({"server_names": list(names)} if names else {})


SERVICES = [
    # This server refuses a handshake without one of its names, so the check passes only if it sends one.
    service("shop", SHOP, "shop.test", "*.shop.test", log=True, check={"http": "/", "tls": True, **PATIENT}),
    service("pay", PAY, "pay.shop.test", proxy_protocol=True, log=True),
    service("office", REST, "office.test", allow=["192.0.2.0/24"]),
    service("local", LOCAL, "local.test", nodes=["lb-0"]),
    service("rest", REST),
    service("strict", SHOP, "shop.test", port=NAMES_ONLY),
]
NGINX = """daemon off; master_process off; pid {folder}/{machine}.pid; error_log stderr; events {{}}
http {{ access_log off; keepalive_timeout 1h; ssl_protocols TLSv1.2 TLSv1.3;
    ssl_certificate {folder}/crt; ssl_certificate_key {folder}/key; {servers} }}"""


def site(name: str, port: int, options: str = "ipv6only=off") -> str:
    return f"""server {{ listen [::]:{port} ssl {options}; server_name .shop.test;
        location /file {{ root FOLDER; }} location / {{ return 200 "{name} $proxy_protocol_addr\\n"; }} }}"""


SITES = {
    "node-0": f"server {{ listen [::]:{SHOP} ssl default_server ipv6only=off; ssl_reject_handshake on; }}"
    + site("shop", SHOP, "")
    + site("pay", PAY, "ipv6only=off proxy_protocol")
    + site("rest", REST),
    "lb-0": site("local", LOCAL),
}


@dataclass(frozen=True)
class Sites:
    """Sites is the lab with its servers. `folder` has their certificate and a large file."""

    lab: Lab
    folder: Path

    def address(self, version: int = 4) -> str:
        return dict(self.lab.topology.lbs[0].serves)[version]

    def host(self, version: int = 4) -> str:
        return f"[{self.address(version)}]" if version == 6 else self.address(version)

    @property
    def ctl(self) -> Ctl:
        return Ctl.of(self.lab)

    def curl(self, name: str, *options: str, version: int = 4, client: str = "client", path: str = "/") -> str:
        command = ["curl", "-sSk", "--connect-to", f"::{self.host(version)}:", *options, f"https://{name}{path}"]
        result = self.lab.run(client, command, WAIT_S)
        return (result.stdout + result.stderr).strip()

    def connect(self, name: str, port: int = SHARED, version: int = 4) -> ssl.SSLSocket:
        return start_tls(connect(self.lab, "client", (self.address(version), port)), name)

    def server_of(self, name: str, port: int = SHARED, version: int = 4) -> str:
        """Return the name of the server that a new connection reaches, or the kind of error."""
        try:
            with self.connect(name, port, version) as connection:
                return ask(connection)
        except OSError as error:
            return type(error).__name__


def ask(connection: ssl.SSLSocket) -> str:
    """Send a request on a connection that stays open, and return the name of the server."""
    connection.sendall(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n")
    return connection.recv(4_096).decode().partition("\r\n\r\n")[2].partition(" ")[0]


@pytest.fixture(scope="module")
def sites(labs: Labs, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    lab, folder = labs.get_healthy(OPTIONS), tmp_path_factory.mktemp("sites")
    sites = Sites(lab, folder)
    self_signed(folder)
    (folder / "file").write_text("".join(f"{number}\n" for number in range(300_000)))
    with ExitStack() as stack:
        stack.callback(labs.discard)
        for machine, servers in SITES.items():
            file = folder / f"{machine}.conf"
            file.write_text(
                NGINX.format(folder=folder, machine=machine, servers=servers.replace("FOLDER", str(folder)))
            )
            stack.enter_context(serving(lab, machine, ["nginx", "-e", "stderr", "-c", str(file)], folder / machine))
        addresses = [sites.address(version) for version in (4, 6)]
        edit(lab, lambda text: text + to_toml({"service": [table | {"addresses": addresses} for table in SERVICES]}))
        until_found(lambda: all(member_counts(lab).get(table["name"]) for table in SERVICES), "members", 60, 0.2)
        until_equal(lambda: [sites.server_of(f"{name}.shop.test") for name in ("www", "pay")], ["shop", "pay"], 60, 0.2)
        yield sites


@pytest.mark.parametrize("version", [4, 6])
def test_curl_reaches_the_service_of_each_name(sites: Sites, version: int) -> None:
    client = sites.lab.topology.client.address("public", version)
    expected = {
        "shop.test": "shop",
        "A.b.Shop.test.": "shop",
        "pay.shop.test": f"pay {client}",
        "local.test": "local",
        "myshop.test": "rest",
        sites.host(version): "rest",
    }
    assert {name: sites.curl(name, version=version) for name in expected} == expected
    assert sites.curl("shop.test", version=version, path="/file") == (sites.folder / "file").read_text().strip()
    assert "400 The plain HTTP request" in sites.curl("shop.test", "--url", "http://shop.test:443", version=version)


@pytest.mark.parametrize("version", [4, 6])
def test_unknown_and_denied_names_are_reset_and_counted(sites: Sites, version: int) -> None:
    (before,) = sites.ctl.json("counters --interval 0")["load_balancers"]  # Other tests use the same lab.
    assert sites.server_of("shop.test", NAMES_ONLY, version) == "shop"
    for name, port in (("Other.test", NAMES_ONLY), ("<b>\x1b[2J.test", NAMES_ONLY), ("office.test", SHARED)):
        assert sites.server_of(name, port, version) == "ConnectionResetError"
    (counters,) = sites.ctl.json("counters --interval 0")["load_balancers"]
    assert counters["unknown_names"].keys() == {*before.get("unknown_names", ()), "other.test"}
    assert min(counters["verdicts"][verdict]["packets"] for verdict in ("unknown_name", "name_denied")) > 0


def test_the_log_and_the_list_of_flows_have_the_service_that_the_name_chose(sites: Sites) -> None:
    def services_of(port: int, *command: str) -> list[str]:
        (part,) = sites.ctl.json("flows", *command)["load_balancers"]
        rows = part["connections" if "history" in command else "flows"]
        return [row["service"] for row in rows if row["client_port"] == port]

    with sites.connect("pay.shop.test") as pay, sites.connect("shop.test", version=6) as shop:
        ports = {ask(connection): connection.getsockname()[1] for connection in (pay, shop)}
        assert services_of(ports["pay"], "list") == ["pay"]
    for name, port in ports.items():
        until(lambda name=name, port=port: mismatch(services_of(port, "history"), [name]), STARTS_WITHIN_S, 0.5)


def test_explain_says_which_service_a_name_selects(sites: Sites) -> None:
    def explained(port: int, *options: str) -> tuple[str, ...]:
        ends = f"{sites.lab.topology.client.public}:999", f"{sites.address()}:{port}"
        (part,) = sites.ctl.json("explain --timeout 100", *ends, *options)["load_balancers"]
        return part["verdict"], part["service"], part["node"], part["name_match"]

    why = "a.shop.test: service shop has *.shop.test, the longest wildcard that covers it"
    assert explained(SHARED, "--server-name", "A.shop.test") == ("opened", "shop", "node-0", why)
    assert explained(SHARED)[:3] == ("opened", "rest", "node-0")
    assert explained(SHARED, "--server-name", "office.test")[0] == "name_denied"
    why = "a.test: no service at this port has it, and every service here has server_names"
    assert explained(NAMES_ONLY, "--server-name", "a.test") == ("unknown_name", "", "", why)


def test_names_are_routed_while_gale_lb_is_down_and_connections_outlive_it(sites: Sites) -> None:
    expected = {"shop.test": "shop", "pay.shop.test": "pay", "local.test": "local", "other.test": "rest"}
    with ExitStack() as stack:
        opened = [(stack.enter_context(sites.connect(name)), server) for name, server in expected.items()]
        sites.lab.kill("lb-0")
        try:
            opened += [
                (stack.enter_context(sites.connect(name, version=6)), server) for name, server in expected.items()
            ]
            assert all(ask(connection) == server for connection, server in opened)
        finally:
            start(sites.lab, "lb-0")
        sites.lab.wait_routing(STARTS_WITHIN_S)
        assert all(ask(connection) == server for connection, server in opened)
        assert {name: sites.server_of(name) for name in expected} == expected


def test_only_the_connections_of_a_service_end_when_it_denies_its_client_or_goes(sites: Sites) -> None:
    def wait_for_reset(connection: ssl.SSLSocket) -> None:
        connection.suppress_ragged_eofs = False
        with pytest.raises((ConnectionResetError, ssl.SSLEOFError)):
            connection.recv(1)

    with ExitStack() as stack:
        stack.callback(sites.ctl, "apply", "/dev/null", "--owner", "operator")
        for name in "abc":
            keys = f"--port {SHARED} --target-port {REST} --node node-0 --address {sites.address()}"
            sites.ctl("service set", name, *keys.split(), "--set", f'server_names=["{name}.other.test"]')
        a, b, c, rest = (stack.enter_context(sites.connect(f"{name}.other.test")) for name in "abcd")
        assert {ask(connection) for connection in (a, b, c, rest)} == {"rest"}
        sites.ctl("service change a", f"deny={sites.lab.topology.client.public}")
        wait_for_reset(a)
        sites.ctl("service remove b")
        wait_for_reset(b)
        assert (ask(c), ask(rest)) == ("rest", "rest")
        assert [sites.server_of(f"{name}.other.test") for name in "ab"] == ["ConnectionResetError", "rest"]
