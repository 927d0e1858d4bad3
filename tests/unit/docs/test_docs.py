"""Checks that the manual agrees with the code: its links, examples, limits and quoted messages."""

import ast
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from docgen.markdown import slug
from gale.codec import backup, changes, snapshot
from gale.codec.changes import PART_BYTES
from gale.codec.verdicts import MAGIC as VERDICTS_MAGIC
from gale.config.lb import load_lb
from gale.config.node import load_node
from gale.config.reading import SERVICES_MAX
from gale.core.admin.admin_commands import WEIGHT_MAX
from gale.core.changes.validation import FLOATING_MAX
from gale.core.cluster.membership import MEMBERS_MAX
from gale.core.config import config_change as change
from gale.core.config.endpoints import LISTENERS_MAX, ROUTED_LISTENERS_MAX
from gale.core.config.hostnames import HOSTNAMES_MAX
from gale.core.config.server_names import NAME_ENTRIES_MAX, SERVER_NAMES_MAX
from gale.core.config.service import NODES_MAX
from gale.core.dns.answers import ALL_SERVERS_MAX, SERVERS_MAX
from gale.core.flows import connection_log
from gale.core.state.cluster_state import MAX_NODES
from gale.dataplane.programs import program
from gale.dataplane.replacing.stages import AT_ONCE_MAX
from gale.dataplane.settings import FLOWS_MAX, DataplaneSettings
from gale.errors import ConfigError
from gale.lb.changes import openings
from gale.lb.cluster import peer_file, removal
from gale.linux.bpf.compiler import PARTS
from gale.linux.bpf.headers import BPF_DIRECTORY, verdicts
from gale.net import agent_keys
from gale.net.rate_limit import NODE_LIMITS
from gale.node import load_balancers
from gale.raft.journal_format import JOURNAL_MAGIC, META_MAGIC

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), ROOT / "bpf" / "README.md", ROOT / "bench/results/README.md"])
FENCED = re.compile(r"^( *)```.*?^\1```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(([^)\s]+)\)")
POINTER = re.compile(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?")
SOURCE_FOLDERS = "ansible bench bpf cmd debian e2e fail2ban gale gale_lab monitoring proto scripts systemd"
SOURCE_SUFFIXES = {".c", ".conf", ".h", ".html", ".j2", ".js", ".proto", ".py", ".service", ".toml", ".yml"}
PAGE_WORDS_MAX, MANUAL_WORDS_MAX, README_LINES_MAX = 4_000, 80_000, 140
RELEASED_PAGES = """
API ARCHITECTURE CLIENTS CONCEPTS CONFIGURATION DESIGN FAILOVER GALE-CTL GETTING-STARTED GLOSSARY INSTALLING KUBERNETES
LAB MIGRATING MONITORING NETWORK-CARDS NODES OPERATING PERFORMANCE REQUIREMENTS SECURITY SIZING TESTING TROUBLESHOOTING
HIGH-AVAILABILITY NETWORKS REFERENCE SERVICES UPGRADING VERDICTS WIREGUARD RECOVERY
"""
RELEASED_REFERENCE = """
README alerts api backup-format clusters commands containers events failover files flows glossary import installation
keys kubernetes limits metrics monitoring networks nodes problems repairs security services symptoms upgrades verdicts
"""


@dataclass(frozen=True)
class Page:
    """A Page holds the links in a Markdown file, and the anchors that other pages can link to."""

    links: tuple[str, ...]
    anchors: frozenset[str]


def page(file: Path) -> Page:
    text = FENCED.sub("", file.read_text())
    headings = [slug(anchor) for anchor in re.findall(r"^#+ (.+)$", text, re.MULTILINE)]
    # GitHub and the site number repeated headings differently, so those have no usable anchor.
    once = frozenset(anchor for anchor in headings if headings.count(anchor) == 1)
    return Page(tuple(LINK.findall(re.sub(r"`[^`]*`", "", text))), once)


@pytest.fixture(scope="module")
def pages() -> dict[Path, Page]:
    return {file: page(file) for file in PAGES}


def broken(links: Iterator[str] | tuple[str, ...], of: Path, pages: dict[Path, Page]) -> Iterator[str]:
    """Yield the links of the page `of` whose file or anchor does not exist."""
    for link in links:
        if link.startswith(("https://", "http://")):
            continue
        name, _, anchor = link.partition("#")
        target = (of.parent / name).resolve() if name else of
        if not target.exists() or (anchor and anchor not in pages.get(target, Page((), frozenset())).anchors):
            yield f"{of.relative_to(ROOT)}: {link}"


def test_every_link_leads_to_a_file_and_every_anchor_to_one_heading(pages: dict[Path, Page]) -> None:
    assert sum(len(page.links) for page in pages.values()) > 100
    assert not [link for file, page in pages.items() for link in broken(page.links, file, pages)]


@pytest.mark.parametrize("link", ["docs/NOWHERE.md", "docs/OPERATING.md#no-such-heading", "#nor-here"])
def test_a_broken_link_would_be_found(pages: dict[Path, Page], link: str) -> None:
    assert list(broken((link,), ROOT / "README.md", pages))


def test_every_pointer_to_the_manual_outside_of_it_leads_to_a_section(pages: dict[Path, Page]) -> None:
    """Such pointers are in messages, help texts, comments, sample configurations and the runbooks of alerts."""
    files = (
        file
        for folder in SOURCE_FOLDERS.split()
        for file in (ROOT / folder).glob("**/*")
        if file.suffix in SOURCE_SUFFIXES
    )
    pointers = {pointer for file in files for pointer in POINTER.findall(file.read_text())}
    assert len(pointers) > 50
    assert not list(broken(tuple(pointers), ROOT / "README.md", pages))


def test_the_manual_stays_short() -> None:
    """The limit counts every page, so moving text into another folder gains nothing."""
    words = {file: len(file.read_text().split()) for file in DOCS.rglob("*.md")}
    assert len(words) > 30
    assert sum(words.values()) <= MANUAL_WORDS_MAX
    written = {file.name: count for file, count in words.items() if "<!-- generated: " not in file.read_text()}
    assert not {name: count for name, count in written.items() if count > PAGE_WORDS_MAX}
    assert len((ROOT / "README.md").read_text().splitlines()) <= README_LINES_MAX


def test_the_readme_lists_every_guide(pages: dict[Path, Page]) -> None:
    assert {f"docs/{file.name}" for file in DOCS.glob("*.md")} <= set(pages[ROOT / "README.md"].links)


def test_the_index_of_the_reference_lists_every_page(pages: dict[Path, Page]) -> None:
    index = DOCS / "reference" / "README.md"
    assert {file.name for file in index.parent.glob("*.md") if file != index} <= set(pages[index].links)


def test_the_package_keeps_every_page_that_a_release_installed() -> None:
    lines = [line.split() for line in (ROOT / "debian" / "gale.links").read_text().splitlines() if line[0] != "#"]
    targets, names = ([DOCS / Path(line[side]).relative_to("usr/share/doc/gale") for line in lines] for side in (0, 1))
    links = dict(zip(names, targets, strict=True))
    released = [DOCS / f"{name}.md" for name in RELEASED_PAGES.split()]
    released += [DOCS / f"reference/{name}.md" for name in RELEASED_REFERENCE.split()]
    assert not [file for file in released if not links.get(file, file).exists()]
    assert not [file for file in links if file.exists()]


def test_every_page_is_in_the_navigation_of_the_site() -> None:
    listed = set(re.findall(r"- .*: (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    there = {str(file.relative_to(ROOT)) for file in PAGES}
    assert listed == there | {"bench/results/faults.md"}


def source_strings() -> Iterator[str]:
    """Yield every string in gale's source code. A newline replaces each value that an f-string fills in."""
    for file in ROOT.glob("gale*/**/*.py"):
        for part in ast.walk(ast.parse(file.read_text())):
            if isinstance(part, ast.Constant) and isinstance(part.value, str):
                yield part.value
            elif isinstance(part, ast.JoinedStr):
                yield "".join(str(piece.value) if isinstance(piece, ast.Constant) else "\n" for piece in part.values)


def quoted() -> Iterator[str]:
    """Yield the quoted messages in the first column of the troubleshooting tables headed "it says" or "reason"."""
    text = (DOCS / "TROUBLESHOOTING.md").read_text()
    for table in re.findall(r"^\| (?:it says|reason)\b.*\n(?:\|.*\n)+", text, re.MULTILINE):
        for row in table.splitlines()[2:]:
            yield from re.findall(r"`([^`]+)`", row.split(" | ")[0])


@pytest.mark.thorough("it searches all of the source code")
def test_every_quoted_message_is_in_the_source_code() -> None:
    """Ellipses and example interfaces stand for variable parts. Commands and alert names are not messages."""
    texts = [*source_strings(), *(verdict.name for verdict in verdicts())]
    quotes = [quote for quote in quoted() if not quote.startswith(("gale-ctl ", "Gale"))]
    assert len(quotes) > 30
    for quote in quotes:
        parts = [part.strip(" :;,") for part in re.split(r"…|\beth\d\b", quote)]
        assert not [part for part in parts if not any(part in text for text in texts)], quote


def causes() -> Iterator[str]:
    """Yield the fixed text in every argument that the modules of gale/core pass as the cause of an event."""
    nodes = [node for file in (ROOT / "gale" / "core").rglob("*.py") for node in ast.walk(ast.parse(file.read_text()))]
    positions = {"_cause": 0}  # This function adds the operator's reason to its first argument.
    for function in (node for node in nodes if isinstance(node, ast.FunctionDef)):
        parameters = [parameter.arg for parameter in function.args.args if parameter.arg != "self"]
        if "cause" in parameters:
            positions[function.name] = parameters.index("cause")
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        name = getattr(call.func, "attr", getattr(call.func, "id", ""))
        if name in positions and len(call.args) > positions[name]:
            constants = [node for node in ast.walk(call.args[positions[name]]) if isinstance(node, ast.Constant)]
            yield from (constant.value for constant in constants if isinstance(constant.value, str))


def test_every_cause_of_an_event_is_explained() -> None:
    explained = (DOCS / "reference/events.md").read_text().split("## Causes of events")[1]
    phrases = {" ".join(re.sub(r"\W+", " ", cause).split()) for cause in causes()} - {""}
    assert len(phrases) > 20
    assert not [cause for cause in phrases if cause not in re.sub(r"\W+", " ", explained)]


REQUIRED_TABLES = {
    load_lb: {
        "private_interface": 'net_interface_private = "eth0"',
        "public_interface": 'net_interface_public = "eth1"',
        "load_balancer_quorum": 'addresses = [{ ip = "192.168.1.2" }]',
    },
    load_node: {"load_balancer": 'addresses = [{ ip = "192.168.1.2" }]', "node": 'name = "web-1"'},
}
"""These are the tables that an example needs around it to become a complete file."""


def pieces() -> list[tuple[str, str]]:
    """Return every TOML block in the manual, and everything that its commands write into lb.toml or node.toml."""
    either = re.compile(r"(?:```toml|/etc/gale/(?:lb|node)\.toml <<'END')\n(.*?)\n(?:```|END)", re.DOTALL)
    blocks = [(file.name, piece) for file in PAGES for piece in either.findall(file.read_text())]
    assert len(blocks) > 4
    return blocks


@pytest.mark.parametrize(("page", "piece"), pieces())
def test_every_piece_of_configuration_is_right(page: str, piece: str, tmp_path: Path) -> None:
    refusals = []
    for load, least in REQUIRED_TABLES.items():
        missing = [f"[{table}]\n{keys}\n" for table, keys in least.items() if f"[{table}]" not in piece]
        file = tmp_path / "file.toml"
        file.write_text("\n".join([*missing, piece]))
        try:
            load(file)
            return
        except ConfigError as error:
            refusals.append(str(error))
    raise AssertionError(f"{page}: {refusals}")


def rows(file: Path, head: str) -> list[list[str]]:
    """Return the cells of the table that has this header line."""
    table = file.read_text().split(f"\n{head}\n", 1)[1].split("\n\n")[0]
    return [[cell.strip() for cell in row.strip("|").split("|")] for row in table.splitlines()[1:]]


def test_packages_are_documented_in_the_order_of_their_import_contracts() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (top_level,) = (contract for contract in contracts if contract.get("containers") == ["gale"])
    layers = [set(re.findall(r"\w+", layer)) for layer in top_level["layers"]]
    only = {
        package: set(re.findall(r"\w+", libraries)) - {"and"}
        for contract in contracts
        for package, libraries in re.findall(r"only gale\.(\w+) imports (.+)", contract["name"])
    }
    documented = rows(DOCS / "contributing" / "ARCHITECTURE.md", "| packages | content | only here |")
    assert [set(re.findall(r"`(\w+)`", packages)) for packages, _, _ in documented] == layers
    for packages, _, libraries in documented:
        wanted = [only.get(package, set()) for package in re.findall(r"`(\w+)`", packages)]
        assert set(re.findall(r"`(\w+)`", libraries)) == set().union(*wanted)


def test_parts_of_the_packet_path_are_documented() -> None:
    documented = rows(ROOT / "bpf" / "README.md", "| part | content |")
    assert sorted(file for part, _ in documented for file in re.findall(r"`([\w./]+)`", part)) == sorted(PARTS)


def _first_port() -> int:
    return int(re.findall(r"#define PORT_LOW (\d+)", (BPF_DIRECTORY / "nat/snat_port.h").read_text())[0])


LIMITS = {
    'such combinations in `l4` with `announce = "route"`': (ROUTED_LISTENERS_MAX,),
    "floating addresses": (FLOATING_MAX,),
    "load balancers in a cluster": (MEMBERS_MAX,),
    "nodes in a cluster": (MAX_NODES,),
    "combinations of address, port and protocol, in all services together": (LISTENERS_MAX,),
    "services": (change.SERVICES_MAX,),
    "members in the `nodes` of one service": (NODES_MAX, PART_BYTES // 1024),
    "host names of servers": (HOSTNAMES_MAX, SERVERS_MAX, ALL_SERVERS_MAX),
    "server names, in all services together": (SERVER_NAMES_MAX, NAME_ENTRIES_MAX),
    "services that one node can name": (SERVICES_MAX,),
    "ports and server names that change at one moment": (AT_ONCE_MAX,),
    "`l4` flows on one load balancer": (FLOWS_MAX, DataplaneSettings.__dataclass_fields__["flows"].default),
    "`l4` flows from one load balancer to one node, for each service and protocol": (65_536 - _first_port(),),
    "[pinned connections](../CONCEPTS.md#slot-moves) on one load balancer": (
        program.PINNED_CONNECTIONS,
        program.REPORTED_SOCKETS,
    ),
    "weight of a node": (1, WEIGHT_MAX),
    "connections from nodes to one load balancer": (NODE_LIMITS.connections,),
    "simultaneous calls from one node's address": (NODE_LIMITS.open_per_source,),
}


def test_limits_are_those_of_the_code() -> None:
    documented = dict(rows(DOCS / "reference/limits.md", "| limit | value |"))
    assert documented.keys() == LIMITS.keys()
    for limit, value in documented.items():
        numbers = tuple(int(number.replace(",", "")) for number in re.findall(r"\d[\d,]*", value))
        assert numbers[: len(LIMITS[limit])] == LIMITS[limit], limit


def test_data_formats_are_those_of_the_code() -> None:
    table = rows(DOCS / "reference" / "files.md", "| file | version | since |")
    documented = {name: version for name, version, _ in table}
    magic = {"journal": JOURNAL_MAGIC, "meta": META_MAGIC, "snapshot": snapshot.MAGIC, "loaded": changes.LOADED_MAGIC}
    magic |= {"installation": b"\1", peer_file.FILE: bytes([peer_file.FORMAT]), "*.backup": bytes([backup.FORMAT])}
    magic["connections/*.log"] = bytes([int(connection_log.MAGIC.split()[-1])])
    magic[load_balancers.FILE] = bytes([load_balancers.FORMAT])
    magic["verdicts"] = VERDICTS_MAGIC
    magic[openings.INTERFACES] = bytes([openings.FORMAT])
    magic[agent_keys.FILE] = bytes([agent_keys.FORMAT])
    magic[removal.RECORD] = bytes([removal.FORMAT])
    assert documented == {f"`{name}`": str(first_bytes[-1]) for name, first_bytes in magic.items()}


def test_the_sample_configurations_are_complete(tmp_path: Path) -> None:
    marked = re.compile(r"<!-- sample -->\n```toml\n(.*?)```", re.DOTALL)
    samples = [sample for file in PAGES for sample in marked.findall(file.read_text())]
    assert len(samples) == 2
    for sample in samples:
        (tmp_path / "lb.toml").write_text(sample)
        assert len(load_lb(tmp_path / "lb.toml").quorum) == 3


HOLDER = re.compile(r"""(?<![\w`".#-])holders?(?![\w`"])""", re.IGNORECASE)
"""This matches the noun, but not a quoted name of JSON, metrics or the code."""


def test_people_read_active_instead_of_holder() -> None:
    """The reference has all help texts, descriptions of keys, remedies and alerts."""
    assert HOLDER.findall("""Holders have the field "holder", or `holder`.""") == ["Holders"]
    files = [ROOT / "README.md", *DOCS.rglob("*.md")]
    lines = (f"{file.name}: {line}" for file in files for line in file.read_text().splitlines())
    assert list(filter(HOLDER.search, lines)) == []
