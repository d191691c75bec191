"""The examples of the reference are valid: job files load, zrun's commands parse, and Python names what exists.

Nothing is run here. test_guides.py runs the guides.
"""

import ast
import importlib
import inspect
import itertools
import re
import shlex
import textwrap
from pathlib import Path

import click
import pytest
from ruamel.yaml import YAML

from zrun.cli.commands.running import torchrun_form
from zrun.cli.main import cli
from zrun.core.errors import SpecError, UsageError
from zrun.spec.load import load_job
from zrun.spec.syntax.problem import Wrong

REFERENCE = Path(__file__).resolve().parents[2] / "docs" / "reference"
REQUIRED_FIELDS = {"name": "example", "run": "train.py"}
FRAMEWORKS = {"accelerate", "lightning", "pytorch_lightning", "transformers"}
"""The quick tests run without these."""
WITHOUT_IMPORT = "from zrun.worker import Loader, Session\nrun = Session()\n"
"""What a fragment of Python may take for granted."""


def blocks(language):
    """Yield each block of that language as a case that is named after its page and line."""
    fence = re.compile(rf"^ *```{language}\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
    for page in sorted(REFERENCE.glob("*.md")):
        text = page.read_text()
        for found in fence.finditer(text):
            line = text.count("\n", 0, found.start()) + 1
            yield pytest.param(textwrap.dedent(found[1]), id=f"{page.name}:{line}")


def top_keys(text):
    return set(YAML(typ="safe").load(text) or ())


def load(text, overrides=()):
    """Load a job file, or some fields of one, with a value for each variable that it uses."""
    missing = {name: value for name, value in REQUIRED_FIELDS.items() if name not in top_keys(text)}
    text += "".join(f"{name}: {value}\n" for name, value in missing.items())
    variables = dict.fromkeys(re.findall(r"\$\{?(\w+)", " ".join([text, *overrides])), "1")
    try:
        load_job(Path("job.yaml"), text=text, overrides=overrides, caller_env=variables)
    except SpecError as error:
        error.add_note("\n".join(error.problems))
        raise


def check_yaml(text):
    is_kubernetes_manifest = "spec" in top_keys(text)
    if not is_kubernetes_manifest:
        load(text)


def zrun_commands(script):
    """Yield the arguments of each line that runs zrun, also after variables or `srun`."""
    for line in script.replace("\\\n", " ").splitlines():
        if found := re.match(r" *(?:\w+=\S* +)*(?:srun +)?zrun +(.*)", line):
            words = shlex.split(found[1], comments=True)
            yield list(itertools.takewhile(lambda word: word not in {"|", ">", "&", "&&", "||", "2>&1"}, words))


def parse(words):
    """Parse a command line as zrun does, and return the values of its `--set` options."""
    context = cli.make_context("zrun", list(words))
    command = cli
    rest = ["run", *words] if context.meta.get("run is implied") else words
    while isinstance(command, click.Group):
        name, command, rest = command.resolve_command(context, rest)
        context = command.make_context(name, list(rest), parent=context)
    if name != "run":
        return context.params.get("overrides", ())

    pairs, program = torchrun_form.PARSER.parse(rest)
    assert program or "help" in dict(pairs)
    return [value for option, value in pairs if option == "set"]


def check_sh(script):
    for words in zrun_commands(script):
        if words not in (["--help"], ["--version"]):  # click would answer these at once
            load("", parse(words))


def find_zrun_names(tree):
    """Return what each name stands for: an object of zrun, or the class of an instance that the code has made."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "zrun":
            module = importlib.import_module(node.module)
            names |= {alias.asname or alias.name: getattr(module, alias.name) for alias in node.names}

    for node in ast.walk(tree):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.withitem(value, ast.Name(name)):
                maker = resolve(value.func, names) if isinstance(value, ast.Call) else None
                if inspect.isclass(maker):
                    names[name] = maker
                else:
                    names.pop(name, None)
    return names


def resolve(node, names):
    """Return zrun's object for a name or for an attribute of one, or None. Raises AttributeError."""
    match node:
        case ast.Name(name):
            return names.get(name)
        case ast.Attribute(ast.Name(name), attribute) if name in names:
            return getattr(names[name], attribute)
    return None


def check_python(source):
    compile(source, "example", "exec")
    tree = ast.parse(WITHOUT_IMPORT + source)
    names = find_zrun_names(tree)
    for node in ast.walk(tree):
        resolve(node, names)
        if isinstance(node, ast.Call) and (function := resolve(node.func, names)) is not None:
            keywords = dict.fromkeys(keyword.arg for keyword in node.keywords if keyword.arg)
            inspect.signature(function).bind_partial(**keywords)


@pytest.mark.parametrize("text", list(blocks("yaml")))
def test_a_job_file_loads(text):
    check_yaml(text)


@pytest.mark.parametrize("script", list(blocks("sh")))
def test_the_commands_parse(script, monkeypatch):
    # A word that is no subcommand must be a program, and the examples name programs that need not be installed.
    installed = {"accelerate", "bash", "deepspeed", "llamafactory-cli", "make", "python", "swift", "torchrun", "uv"}
    installed |= {"lerobot-train", "yolo"}
    monkeypatch.setattr("shutil.which", lambda word, **_: f"/env/bin/{word}" if word in installed else None)
    check_sh(script)


@pytest.mark.parametrize("source", list(blocks("python")))
def test_python_uses_names_that_exist(source):
    try:
        check_python(source)
    except ModuleNotFoundError as error:
        if error.name not in FRAMEWORKS:
            raise
        pytest.skip(f"needs {error.name}")


@pytest.mark.parametrize(
    ("check", "example", "error"),
    [
        (check_yaml, "checkpoint: {evry: 10m}\n", SpecError),
        (check_sh, "zrun ckpt export --formt hf", click.NoSuchOption),
        (check_sh, "zrun stauts", UsageError),
        (check_sh, "A=1 srun zrun --max-restart-count 3 train.py", Wrong),
        (check_sh, "zrun --set checkpoint.every=often train.py", SpecError),
        (check_sh, "zrun launch job.yaml \\\n  --set node=2 | tee log", SpecError),
        (check_python, "from zrun.worker import Sesion", AttributeError),
        (check_python, "run.stepz(total=5)", AttributeError),
        (check_python, "with Session() as session:\n    session.steps(until=5)", TypeError),
        (check_python, "if ready", SyntaxError),
    ],
)
def test_a_wrong_example_is_found(check, example, error):
    with pytest.raises(error):
        check(example)
