"""Checks that the manual's links resolve and that its reference pages cover the public interface."""

import re
from unittest.mock import MagicMock

from tests.docs import cli_page
from tests.docs.pages import DOCS, FILES, ROOT, TREES, anchors, links

from zrun.cli.commands.running import torchrun_form
from zrun.cli.main import cli
from zrun.coordinator.api.app import create_api
from zrun.core import env
from zrun.core.errors import Exit
from zrun.spec.launchers import torchrun
from zrun.worker import Session

PAGES = [ROOT / "README.md", ROOT / "SECURITY.md", *(path for path in FILES if path.suffix == ".md")]
INTERNAL_VARIABLES = {
    "ZRUN_ATTEMPT_DIR",
    "ZRUN_SPOOL_DIR",
    "ZRUN_NODE_RANKS",
    "ZRUN_VARIABLES",
    "ZRUN_COMMAND",
    "ZRUN_COMMAND_DIR",
    "ZRUN_CONSOLE",
    "ZRUN_ADDED_RANK",
    "ZRUN_PLACE",
    "ZRUN_TASK",
    "ZRUN_TASK_FOLDERS",
    "ZRUN_TASK_JOB",
    "ZRUN_OUTER_COMMAND_DIR",
    "ZRUN_INVITATION",
    "ZRUN_DESCRIPTORS",
    "ZRUN_INHERITED",
    "ZRUN_INPUTS",
    "ZRUN_ONLY_INPUTS",
    "ZRUN_LOG_DIR",
    "ZRUN_STDOUT_FILE",
    "ZRUN_DRILL",
    "ZRUN_IGNORED_SIGNALS",
    "ZRUN_KILL_AT",
    "ZRUN_MARK",
    "ZRUN_MEMORY",
    "ZRUN_NODE_COMMAND",
    "ZRUN_PEERS",
    "ZRUN_REPLAY",
    "ZRUN_RESTART_ARGS_DECIDED",
    "ZRUN_SETTINGS",
    "ZRUN_SHM_DIR",
    "ZRUN_START_SEED",
    "ZRUN_TRAINING_KEY",
    "ZRUN_UNSHARED_RUN_DIR",
}


def reference(name):
    return (DOCS / "reference" / name).read_text()


def test_links_and_anchors_resolve():
    broken = [
        f"{page}: {target}#{anchor}"
        for page in PAGES
        for target, anchor in links(page)
        if not target.exists() or (anchor and anchor not in anchors(target))
    ]
    assert broken == []


def test_the_index_lists_every_page():
    index = DOCS / "README.md"
    pages = set(DOCS.rglob("*.md"))
    assert pages - {target for target, _ in links(index)} == {index}


def test_pages_named_in_source_exist():
    sources = [path for path in FILES if path.suffix in {"", ".py", ".js", ".yaml", ".yml", ".service"}]
    named = {name for path in sources for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text(errors="replace"))}
    assert named
    assert sorted(name for name in named if not (ROOT / name).exists()) == []


def test_source_paths_named_in_pages_exist():
    pattern = re.compile(rf"(?<![\w/-])(?:{'|'.join(TREES)})/[\w/.-]*\w")
    named = {name for page in PAGES for name in pattern.findall(page.read_text())}
    named = {name for name in named if "/outputs/" not in name}  # a guide's reader creates those
    assert named
    assert sorted(name for name in named if not (ROOT / name).exists()) == []


def test_the_page_of_commands_is_the_generated_one():
    assert reference("cli.md") == cli_page.format_page(), "python -m tests.docs.cli_page > docs/reference/cli.md"


def shared_options(name):
    """Yield the options that the table at the top of the page gives to a subcommand."""
    head = reference("cli.md").partition("\n## ")[0]
    for flag, names in re.findall(r"^\| `(--[a-z-]+)` \|.*\| (.*) \|$", head, re.MULTILINE):
        is_listed = f"`{name.removeprefix('zrun ')}`" in names
        if is_listed != names.startswith("All but"):
            yield flag


def test_every_command_is_documented_with_its_options():
    sections = dict(re.findall(r"^### (zrun [a-z ]+)\n(.*?)(?=^##)", reference("cli.md"), re.MULTILINE | re.DOTALL))
    commands = dict(cli_page.leaf_commands("zrun", cli))
    assert sections.keys() == commands.keys()
    for name, command in commands.items():
        shown = [option for option in command.params if not getattr(option, "hidden", False)]
        actual = {flag for option in shown for flag in option.opts if flag.startswith("--")}
        if name == "zrun run":  # it extends torchrun's parser instead of using click's
            own = {*torchrun_form.PARSER.names} - {*torchrun.PARSER.names, "help"}
            actual = {f"--{option}" for option in {*own, *torchrun._FIELDS}}
        assert actual <= {*re.findall(r"--[a-z][a-z-]*", sections[name]), *shared_options(name)}, name


def test_every_exit_code_is_documented():
    assert set(map(int, re.findall(r"^\| (\d+) \|", reference("cli.md"), re.MULTILINE))) == set(Exit)


def test_every_route_is_documented():
    app = create_api(MagicMock(), MagicMock(), MagicMock())
    routes = {f"{method.upper()} {path}" for path, methods in app.openapi()["paths"].items() for method in methods}
    assert set(re.findall(r"^\| `([A-Z]+ /\S*)`", reference("http.md"), re.MULTILINE)) == routes


def test_every_public_variable_is_documented():
    variables = {value for value in vars(env).values() if isinstance(value, str) and re.fullmatch(r"ZRUN_\w+", value)}
    assert variables - set(re.findall(r"ZRUN_\w+", reference("environment.md"))) == INTERNAL_VARIABLES


def test_every_member_of_session_is_documented():
    members = {name for name in dir(Session) if not name.startswith("_")}
    assert set(re.findall(r"`run\.(\w+)", reference("python-api.md"))) == members
