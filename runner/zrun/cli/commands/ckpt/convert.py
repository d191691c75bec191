"""`zrun ckpt import`, and the subprocess in which it and `zrun ckpt export --format` use torch."""

import importlib.util
import json
import shlex
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import click

from zrun.cli.options import json_option
from zrun.cli.output import console
from zrun.core import env
from zrun.core.errors import Exit, UsageError, ZrunError
from zrun.core.interpreters import is_installed_apart, own_command
from zrun.core.storage.path import StoragePath, is_url


@click.command("import", short_help="Convert a DCP, safetensors or torch.save checkpoint.")
@click.argument("source")
@click.option("--to", metavar="FOLDER", help="New checkpoint directory (default: ./SOURCE-imported).")
@click.option(
    "--step", type=click.IntRange(0), help="Completed steps (default: as in SOURCE, or 0 if it has only weights)."
)
@click.option("--model", "only_model", is_flag=True, help="Import only the weights, to start a new run from them.")
@click.option(
    "--map", "pairs", metavar="COMPONENT=KEY", multiple=True, help="Take a component from this key, as in model=ema."
)
@json_option
def import_(
    source: str, to: str | None, step: int | None, only_model: bool, pairs: tuple[str, ...], as_json: bool
) -> int:
    """Convert a checkpoint of another tool, so that a job can start from it with checkpoint.resume.

    SOURCE is a torch.distributed.checkpoint directory, a Hugging Face model directory, a safetensors file or a
    torch.save file. Pickled objects other than tensors and plain values are refused. SOURCE is not changed.
    """
    if is_url(source) or is_url(to or ""):
        raise UsageError("import reads and writes local paths only", "download the checkpoint first")
    mapping = {}
    for pair in pairs:
        component, _, key = pair.partition("=")
        mapping[component] = key
    has_repeated_component = len(mapping) < len(pairs)
    if has_repeated_component or not all(mapping.values()):
        raise UsageError("--map takes COMPONENT=KEY, once for each component", "for example: --map model=ema")

    target = Path(to or f"{Path(source).resolve().stem}-imported")
    report = convert("import", Path(source), target, step=step, only_model=only_model, mapping=mapping)
    if as_json:
        console.put_json(report)
        return Exit.DONE

    console.put(report["path"])
    # `components` maps each component to its key in the source, such as {"model": "ema"}.
    parts = [name if key in {name, "."} else f"{name} (from {key})" for name, key in report["components"].items()]
    console.say(console.escape_control_characters(f"zrun: imported step {report['step']}: {', '.join(parts)}"))
    if report["left_out"]:
        console.say(console.one_line(f"zrun: not imported: {', '.join(report['left_out'])}"))
    console.say(f"  start from it: zrun launch job.yaml --set {shlex.quote('checkpoint.resume=' + report['path'])}")
    return Exit.DONE


def export(source: StoragePath, target: Path, options: dict[str, Any], *, as_json: bool) -> None:
    report = convert("export", source, target, **options)
    if as_json:
        console.put_json(report)
    else:
        for file, size in report["files"].items():
            console.put(f"{target / file}  {console.size(size)}")
    for warning in report["warnings"]:
        console.say(console.escape_control_characters(f"zrun: {warning}"))


def _converter() -> tuple[list[str], dict[str, str] | None]:
    """Return the command for zrun.convert, and its environment, or None to inherit ours.

    If pipx or `uv tool` has installed zrun apart from torch, the converter runs with the user's active Python.
    """
    if not is_installed_apart() or importlib.util.find_spec("torch"):
        return own_command("zrun.convert"), None
    from zrun.launch.planning import rank_env
    from zrun.spec.host_check import with_active_python
    from zrun.spec.job import JobSpec

    # The empty job serves only to find the Python that a launch from this shell would use.
    python = with_active_python(JobSpec("convert", []), env.snapshot()).active_python
    assert python is not None
    return [python, "-m", "zrun.convert"], rank_env(env.snapshot()) | {"PYTHONSAFEPATH": "1"}


def convert(command: str, source: StoragePath, target: Path, **options: Any) -> dict[str, Any]:
    """Run zrun.convert and return its result. Raises ZrunError."""
    request = {"command": command, "source": str(source), "target": str(target), "options": options}
    command_line, variables = _converter()

    # The child writes its report to this file. It reports an expected error there too, and then exits with 0.
    with tempfile.NamedTemporaryFile(prefix="zrun-convert-") as report_file:
        program = [*command_line, json.dumps(request), report_file.name]
        child = subprocess.Popen(program, env=variables, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        try:
            code = child.wait()
        finally:
            child.terminate()  # after Ctrl-C, it removes its unfinished output
            child.wait()

        if code < 0:
            raise ZrunError(
                f"the {command} was killed by signal {-code}", "check whether the machine ran out of memory"
            )
        if code:
            raise ZrunError(f"the {command} failed with exit code {code}", "see the messages above")
        report: dict[str, Any] = json.load(report_file)

    if "error" in report:
        error = ZrunError(
            console.escape_control_characters(report["error"]), console.escape_control_characters(report["hint"])
        )
        error.exit_code = Exit(report["exit"])
        raise error
    return report
