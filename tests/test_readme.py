"""The options, commands and links in the README and the manual match the code, and `docs` works."""

import re
import textwrap
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)
from typer.main import get_command
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.cli.configuration import serving_config
from broker_ext.cli.manual import PATH
from broker_ext.config.data_directory import DEFAULT_DATA
from broker_ext.config.settings import OPTIONS, read_settings
from broker_ext.config.yaml_file import read_config
from broker_ext.hosting.configuration import plugin_options
from tests.support.certificates import self_signed
from tests.support.processes import run

ROOT: Final = Path(__file__).parent.parent
DOCS: Final = {
    path.name: path.read_text()
    for path in (ROOT / "README.md", *sorted((ROOT / "broker_ext" / "docs").glob("*.md")))
}
CODE_COLUMNS: Final = 88
PLUGIN: Final = "broker_ext.DurableSessionPlugin"
EVERYTHING: Final = "\n".join(DOCS.values())


def blocks(language: str) -> list[Any]:
    """Each block of code, with the name of its document."""
    found = [
        (name, text)
        for name, page in DOCS.items()
        for text in re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)
    ]
    return [pytest.param(text, id=f"{name}-{i}") for i, (name, text) in enumerate(found)]


def test_the_page_of_options_has_every_option_of_the_plugin():
    assert OPTIONS.keys() <= set(re.findall(r"^\| `(\w+)` \|", DOCS["options.md"], re.MULTILINE))


@pytest.mark.parametrize(
    "row",
    [
        "`max_bytes` | automatic",
        "`max_age` | none",
        "`max_held_bytes` | `1GiB`",
        "`retry` | `[5s, 30s, 2m, 10m, 30m]`",
        "`issuer` | required",
    ],
)
def test_the_page_of_options_shows_the_default(row):
    assert row in DOCS["options.md"]


def test_limits_name_options_that_exist() -> None:
    table = DOCS["configuration.md"].partition("### Limits with an option")[2].partition("###")[0]
    names = set(re.findall(r"`([a-z]\w*)`", table))
    assert len(names) > 20
    assert names - OPTIONS.keys() == {"max_connections"}  # amqtt's


def test_ci_calls_the_test_command_of_the_readme():
    (command,) = re.findall(r"^python3 .* pytest$", DOCS["README.md"], re.MULTILINE)
    assert command in (ROOT / ".ci" / "run").read_text()


def test_every_page_is_reached_by_links_from_the_readme():
    reached = ["README.md"]
    for name in reached:
        linked = re.findall(r"\]\((?:broker_ext/docs/)?(\w+\.md)", DOCS[name])
        reached.extend(sorted({*linked} & DOCS.keys() - {*reached}))
    assert set(reached) == DOCS.keys()


def configuration(text: str, folder: Path) -> dict[str, Any]:
    """The whole configuration for a block, which may show only a part."""
    (folder / "block.yaml").write_text(textwrap.dedent(text))
    loaded = read_config(folder / "block.yaml")
    if text.startswith("# broker.yaml, under access"):
        loaded = {PLUGIN: {"access": {"password_file": "passwd", **loaded}}}
    if "attach_token_file" in loaded:
        loaded = {"admin": loaded}
    if "admin" in loaded:
        loaded = {PLUGIN: loaded}
    if not loaded.keys() & {"plugins", "listeners", "session_expiry_interval"}:
        loaded = {"plugins": loaded}
    return loaded


@pytest.mark.parametrize("text", blocks("yaml"))
def test_every_yaml_block_stores_its_data_where_the_commands_look(text, tmp_path):
    """An absolute directory comes with `--data`, `--config` or the variable in its guide."""
    data = Path(read_settings(plugin_options(serving_config(configuration(text, tmp_path)))).data)
    assert data.is_absolute() or data == DEFAULT_DATA


@pytest.fixture(scope="module")
def named_files(tmp_path_factory):
    """A folder with each file that a configuration of the manual names."""
    folder = tmp_path_factory.mktemp("named")
    certificate, key = (path.read_text() for path in self_signed(folder))
    public = load_pem_private_key(key.encode(), None).public_key()
    contents = {
        "ca.crt mqtt.pem server.crt site-7.crt": certificate,
        "mqtt.key server.key site-7.key": key,
        "issuer.pub": public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
        "hub.password upstream.password webhook.secret webhook.token": "sixteen-or-more-bytes",
        "acl": (ROOT / "interop" / "examples" / "fleet.acl").read_text(),
        "denied": "",
    }
    for names, content in contents.items():
        for name in names.split():
            (folder / name).write_text(content)
    assert run("passwd", str(folder / "passwd"), "--generate", "backend").code == 0
    assert run("keygen", str(folder / "broker.keys")).code == 0
    return folder


@pytest.mark.thorough
@pytest.mark.parametrize("text", blocks("yaml"))
def test_every_yaml_block_passes_the_check_of_a_start(text, named_files, monkeypatch):
    if "amqtt.contrib" in text:
        pytest.importorskip("sqlalchemy")
    monkeypatch.chdir(named_files)
    in_this_folder = re.sub(r"/(etc|var/lib|mnt)/([\w-]+/)*", "", text)
    Path("broker.yaml").write_text(yaml.safe_dump(configuration(in_this_folder, named_files)))
    checked = run("serve", "--config", "broker.yaml", "--check-config")
    assert checked.code == 0, checked.err


def test_the_manual_mentions_exactly_the_commands_that_exist() -> None:
    commands = get_command(app).commands  # type: ignore[attr-defined]
    code = "\n".join(re.findall(r"```.*?```|`[^`]+`", EVERYTHING, re.DOTALL))
    told = set(re.findall(r"(?<!\./)amqtt-durable ([a-z][a-z-]+)", code)) - {"database"}
    assert told == set(commands)
    listed = re.findall(r"\| `amqtt-durable outbox ([^|]*)\|", EVERYTHING)
    assert set(re.findall(r"(?:^|`)([a-z][a-z-]{3,})", "`".join(listed))) == set(
        commands["outbox"].commands
    )


def test_docs_lists_the_pages() -> None:
    result = CliRunner().invoke(app, ["docs"])
    names = re.findall(r"^[a-z0-9]+", result.output, re.MULTILINE)
    assert result.exit_code == 0
    assert sorted(names) == sorted(name.removesuffix(".md") for name in DOCS if name != "README.md")
    assert max(map(len, result.output.splitlines())) <= 100


def test_docs_prints_a_page() -> None:
    assert CliRunner().invoke(app, ["docs", "devices"]).output == DOCS["devices.md"]


@pytest.mark.parametrize(
    ("name", "page"),
    [
        ("limits", "configuration"),
        ("protocol", "mqtt"),
        ("gateway", "gateway"),
        ("dashboard", "dashboard"),
        ("handler", "receiving"),
        ("retry", "handlers"),
        ("sse", "irrigation"),
        ("timer", "delayed"),
        ("delay", "delayed"),
        ("silence", "silence"),
        ("recall", "commands"),
        ("rpc", "commands"),
        ("tasmota", "commands"),
        ("Tasmota", "commands"),
    ],
)
def test_docs_finds_a_page_by_its_usual_name(name, page):
    assert CliRunner().invoke(app, ["docs", name]).stdout == DOCS[f"{page}.md"]


def test_the_acl_of_a_separate_backend_comes_from_its_example():
    block = re.search(r"```text\n(.*?)```", DOCS["standalone.md"], re.DOTALL)[1]
    assert block == (ROOT / "interop" / "examples" / "fleet.acl").read_text()


@pytest.mark.parametrize(("page", "following"), list(pairwise(PATH)))
def test_each_page_of_the_path_ends_with_a_link_to_the_next(page, following):
    last_section = DOCS[f"{page}.md"].rpartition("\n## ")[2]
    assert last_section.startswith("Next\n")
    assert f"]({following}.md)" in last_section


@pytest.mark.parametrize("name", DOCS)
def test_every_code_block_fits_the_width_of_the_site(name):
    code = "".join(re.findall(r"```\w*\n(.*?)```", DOCS[name], re.DOTALL))
    assert [line for line in code.splitlines() if len(line) > CODE_COLUMNS] == []


def test_docs_names_the_pages_when_there_is_no_such_page() -> None:
    result = CliRunner().invoke(app, ["docs", "zeppelin("])
    assert result.exit_code == 1
    assert "no page is named 'zeppelin(' or mentions it. The pages are install, " in result.output


@pytest.mark.parametrize(
    ("keyword", "page"),
    [("jwt", "tokens"), ("RabbitMQ", "bridges"), ("poison message", "retention")],
)
def test_docs_finds_a_page_by_a_keyword(keyword, page):
    result = CliRunner().invoke(app, ["docs", keyword])
    assert result.stdout == DOCS[f"{page}.md"]
    assert f"Pages that mention {keyword!r}: {page}" in result.stderr


def test_docs_prints_every_example_that_the_manual_links():
    manual = "\n".join(page for name, page in DOCS.items() if name != "README.md")
    linked = {ROOT / path for path in re.findall(r"\]\(\.\./\.\./(interop/[^)#]+)", manual)}
    files = [path for path in linked if not path.is_dir()]
    assert files
    for path in files:
        name = "/".join(path.relative_to(ROOT / "interop").parts[1:])
        assert CliRunner().invoke(app, ["docs", name]).output == path.read_text()


def anchors(page: str) -> set[str]:
    heads = re.findall(r"^#+ (.*)$", page, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", head).lower().replace(" ", "-") for head in heads}


@pytest.mark.parametrize("name", DOCS)
def test_every_relative_link_and_anchor_exists(name: str) -> None:
    folder = ROOT if name == "README.md" else ROOT / "broker_ext" / "docs"
    for file, anchor in re.findall(r"\]\(([\w/.-]*)(?:#([^)]*))?\)", DOCS[name]):
        target = (folder / file).resolve() if file else folder / name
        assert target.exists(), file
        assert not anchor or anchor in anchors(target.read_text()), f"{file}#{anchor}"
