"""Tests gale-ctl import with the examples of the manual, and with files in the forms in which people save them.
`gale-lb --check` must accept everything that the import prints.
"""

import re
import subprocess
import tomllib
from collections.abc import Sequence
from ipaddress import IPv4Network
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from gale.cli.lb import main as gale_lb
from gale.cli.setup import files
from gale.cli.subcommands import import_config
from gale.config.lb import parse_lb
from gale.importers import KINDS, recognise
from gale.importers.lb_toml import lb_toml
from gale.importers.machine import Machine
from gale.importers.model import Note
from gale.importers.plan import plan
from tests.support.ctl import Ctl, Finished
from tests.unit.importing import imported, loaded

PAGE = Path(__file__).parents[3] / "docs/MIGRATING.md"
OUTPUT = re.compile(
    r"```text\n(?P<sample>[^`]*)```\n\n`gale-ctl import` prints:\n\n```toml\n(?P<toml>.*?)```", re.DOTALL
)
FOLDER = Path(__file__).parents[1] / "samples" / "import"
EXAMPLES = [
    *(match.groupdict() for match in OUTPUT.finditer(PAGE.read_text())),
    *(
        {"sample": file.read_text(), "toml": file.with_suffix(".toml").read_text()}
        for file in sorted(FOLDER.glob("*.txt"))
    ),
]
"""Each example has an input and the lb.toml that it becomes. The page shows one, and the folder has the others."""
SAMPLES = {recognise("page", example["sample"]): example for example in EXAMPLES}
MACHINE = Machine({}.get, {"eth0": ["192.168.1.2"]})
SERVER_NETWORKS = ("10.0.0.0/8", "192.168.1.16/28")


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace this machine's addresses, because one of them could appear in a sample."""
    monkeypatch.setattr(import_config, "local_addresses", lambda: MACHINE.addresses)


def written(kind: str, sample: str) -> tuple[str, Sequence[Note]]:
    name = {"haproxy": "haproxy.cfg", "keepalived": "keepalived.conf"}.get(kind, "standard input")
    result = plan([imported(kind, sample, file=name)], MACHINE, hides_clients=True)
    return lb_toml(result), result.notes


def run(*arguments: str, stdin: bytes = b"") -> Finished:
    return Ctl().run("import", *arguments, code=None, stdin=stdin)


def require_accepted(toml: str) -> None:
    with NamedTemporaryFile("w", suffix=".toml") as file:
        Path(file.name).write_text(toml)
        outcome = CliRunner().invoke(gale_lb, ["--config", file.name, "--check"])
    assert "valid; hash of" in outcome.stdout, outcome.output


def accepted(*arguments: str, stdin: str = "") -> Finished:
    """Import files, or else the text `stdin`, and require that gale-lb accepts the result."""
    outcome = run(*arguments or ["-"], stdin=stdin.encode())
    assert outcome.returncode == 0, outcome
    require_accepted(outcome.stdout)
    return outcome


@pytest.mark.parametrize("example", EXAMPLES)
def test_each_sample_becomes_the_expected_file(example: dict[str, str]) -> None:
    toml, _ = written(recognise("page", example["sample"]), example["sample"])
    assert toml == example["toml"]
    require_accepted(toml)


PAIR = Path(__file__).parents[3] / "docs" / "PAIR.md"
GALES_PORTS = "".join(f"listen p{port}\n bind :{port}\n server a 10.9.0.5\n" for port in (5554, 5555, 7070, 9090))


@pytest.mark.parametrize("sample", [*(example["sample"] for example in EXAMPLES), GALES_PORTS])
@pytest.mark.parametrize("private", ["eth0", "eth1"])
@pytest.mark.parametrize(("sources", "interface"), [((), ""), (("10.9.0.50",), ""), ((), "eth0")])
def test_the_recipe_for_a_live_pair_appends_all_services_to_the_file_of_cluster_init(
    sample: str, private: str, sources: tuple[str, ...], interface: str
) -> None:
    (script,) = re.findall(r"sed '(.*)' lb.toml \| sudo tee -a", PAIR.read_text())
    routes = [(IPv4Network("0.0.0.0/0"), "eth0"), *((IPv4Network(net), private) for net in SERVER_NETWORKS)]
    machine = Machine({}.get, {"eth0": ["192.168.1.2"], "eth1": ["10.9.0.2"]}, routes)
    sample = sample.replace("lb_kind DR", "lb_kind NAT")  # Only mode l4 has a bypass, and HAProxy needs no other.
    result = plan([imported(recognise("page", sample), sample)], machine, sources, interface, hides_clients=True)
    appended = subprocess.run(["sed", script], input=lb_toml(result), capture_output=True, text=True, check=True).stdout
    floating = {"public": ["192.168.1.77"], "source": ["192.168.1.77" if private == "eth0" else "10.9.0.77"]}
    first = files.lb_toml("eth0", private, ["10.9.0.2:9090"], {"floating_address": [floating]}, {})
    services = parse_lb(files.LB.config, first + appended).shared.services
    assert {service.name: service.bypass for service in services} == {service.name: True for service in result.services}


@pytest.mark.thorough("many imports")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_files_as_people_save_them(kind: str, encoding: str, end: str, tmp_path: Path) -> None:
    sample = (SAMPLES[kind]["sample"] + "# Köln\n").replace("    ", "\t").replace("\n", end)
    file = tmp_path / "file"
    file.write_bytes(sample.encode(encoding))
    outcome = accepted(str(file), "--hide-clients")
    from_input = run("-", "--hide-clients", "--from", kind, stdin=sample.encode(encoding))
    assert from_input.stdout.replace("standard input", str(file)) == outcome.stdout


def test_notes_with_the_same_advice_are_one_line(tmp_path: Path) -> None:
    file = tmp_path / "haproxy.cfg"
    file.write_text(
        SAMPLES["haproxy"]["sample"]
        + "defaults\n timeout connect 1s\n timeout queue 2s\nlisten local\n bind 127.0.0.1:1\n server a 10.0.0.1\n"
    )
    *_, unneeded, _ = run(str(file)).stderr.splitlines()
    assert unneeded == f"not needed: {file}:18,22-23 (--verbose says why)"
    outcome = run(str(file), "--verbose").stderr
    assert f"  {file}:22-23: timeout connect 1s, timeout queue 2s: gale has no queue" in outcome
    assert outcome.index("not taken over:") < outcome.index("different with gale:") < outcome.index("not needed:")


def test_several_files_become_one(tmp_path: Path) -> None:
    haproxy, keepalived = tmp_path / "haproxy.cfg", tmp_path / "keepalived.conf"
    haproxy.write_text("listen web\n bind 203.0.113.10:80\n server a 10.0.0.1:80\n")
    keepalived.write_text("vrrp_instance web {\n interface eth9\n virtual_ipaddress {\n  203.0.113.10\n }\n}\n")
    outcome = accepted(str(haproxy), str(keepalived), "--source", "10.0.0.100")
    assert '[[floating_address]]\npublic = ["203.0.113.10"]\nsource = ["10.0.0.100"]' in outcome.stdout
    assert 'net_interface_public = "eth9"' in outcome.stdout
    accepted(str(haproxy), str(keepalived), "--source", "203.0.113.10")
    assert tomllib.loads(accepted(str(keepalived)).stdout).keys() == {"public_interface", "floating_address"}


def test_files_with_nothing_to_take_over_give_exit_code_1() -> None:
    outcome = run("-", stdin=b"listen a\n bind :443 ssl crt /a\n server a 10.0.0.1\n")
    assert (outcome.returncode, outcome.stdout) == (1, "")


def test_nat_is_imported_only_with_the_option_that_the_note_names() -> None:
    refused = run("-", stdin=SAMPLES["ipvsadm"]["sample"].encode())
    assert (refused.returncode, refused.stdout) == (1, "")
    (option,) = re.findall(r"import again with (\S+)", refused.stderr)
    assert "[[service]]" in accepted("-", option, stdin=SAMPLES["ipvsadm"]["sample"]).stdout


def test_keepalived_includes_files_beside_it(tmp_path: Path) -> None:
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d" / "web.conf").write_text(SAMPLES["keepalived"]["sample"])
    (tmp_path / "keepalived.conf").write_text("include conf.d/*.conf\n")
    assert "203.0.113.10" in run(str(tmp_path / "keepalived.conf")).stdout


def test_ports_of_gale_move_where_services_need_them() -> None:
    accepted(stdin="".join(f"listen a{port}\n bind :{port}\n server a 10.0.0.1\n" for port in (5555, 7070, 9090, 5556)))


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"<VirtualHost *:80>\n", "name its format with --from"),
        (b"listen a\n bind \xe9t\xe9\n", "it is not UTF-8 (byte 0xe9 in line 2): save it as UTF-8"),
        (b"#" * (import_config.TEXT_MAX + 1), "it is larger than 4 MiB"),
        (b"listen a\n" + b"x" * (import_config.LINE_MAX + 1), "line 2 has more than 16384 characters"),
        (b"virtual_server a {\n" * 100, "blocks are nested more than 16 deep"),
        (b"", "name its format with --from"),
    ],
    ids=["other", "latin", "large", "long", "deep", "empty"],
)
def test_refusals(content: bytes, cause: str, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(content)
    outcome = run(str(file))
    assert outcome.returncode == 2
    assert cause in outcome.stderr
    assert len(outcome.output.splitlines()) == 1


def test_a_source_is_an_address() -> None:
    outcome = run("-", "--source", "eth0", stdin=b"listen a\n")
    assert outcome.returncode == 2
    assert "write an IPv4 address" in outcome.stderr


def test_names_of_services_stay_text() -> None:
    first = 'listen "a\\n[tls]\\nca=1"\n bind :80\n server "b\\"]" 10.0.0.1\n'
    outcome = accepted(stdin=f'{first}listen "\x7f\x1b[31m"\n bind :81\n server c 10.0.0.1\n')
    assert "\n[tls]" not in outcome.stdout
    assert "\x1b" not in outcome.output


BITS = ("", "{", "}", '"', "'", "\\", "$", ":", "0", "65536", "::", "127.0.0.1", "224.0.0.1", ":80-90", "\0", "#", "-r")
"""These strings replace words in a sample to damage it."""


@pytest.mark.parametrize("example", EXAMPLES)
@given(data=st.data())
@settings(max_examples=40)
def test_a_damaged_file_gives_a_valid_result_or_none(example: dict[str, str], data: st.DataObject) -> None:
    kind = recognise("page", example["sample"])
    words = re.split(r"( |\n)", example["sample"])
    for _ in range(data.draw(st.integers(1, 5))):
        words[data.draw(st.integers(0, len(words) - 1))] = data.draw(st.sampled_from(BITS))
    result = plan([imported(kind, "".join(words))], MACHINE, hides_clients=True)
    if result.services or result.floating:
        assert len(loaded(result).shared.services) == len(result.services)
