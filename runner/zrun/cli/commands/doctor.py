"""`zrun doctor`: reports problems on this machine or on a coordinator's nodes, with hints.

zrun.agent.launch.probe collects the facts, and zrun.doctor evaluates them.
"""

import sys
import textwrap
from pathlib import Path
from typing import Any, Final

import click

from zrun.cli.options import coordinator_option, json_option
from zrun.cli.output import console
from zrun.client.lookup import token_from_env
from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.doctor import hooks
from zrun.doctor.finding import Finding, Severity
from zrun.doctor.node import findings
from zrun.doctor.node_check import check_findings
from zrun.doctor.nodes import compare_nodes

_SIGNS: Final = {
    Severity.OK: ("ok", "green"),
    Severity.NOTE: ("note", "cyan"),
    Severity.WARNING: ("warning", "yellow"),
    Severity.PROBLEM: ("PROBLEM", "red"),
}
_TIMEOUT_S: Final = 180.0
_CHECK_TIMEOUT_S: Final = 400.0


@click.command()
@click.argument("file", required=False, type=click.Path(path_type=Path, dir_okay=False))
@click.option("--nodes", is_flag=True, help="Check every node of the coordinator instead of this machine.")
@click.option("--all-reduce", is_flag=True, help="With --nodes, also test computation and all-reduce on idle nodes.")
@click.option(
    "--run-dir",
    type=click.Path(path_type=Path, file_okay=False),
    help="Parent of the run directories (default: ./runs).",
)
@click.option("--hooks", "only_hooks", is_flag=True, help="Only list every hook that zrun places in a rank.")
@coordinator_option
@json_option
def doctor(
    file: Path | None,
    nodes: bool,
    all_reduce: bool,
    run_dir: Path | None,
    only_hooks: bool,
    coordinator: str | None,
    as_json: bool,
) -> int:
    """Check that this machine can run jobs, or the job in FILE. Exit 1 if a problem would make jobs fail.

    Takes a few seconds: it imports torch and tests writes and file locks where the runs are stored.
    """
    if all_reduce and not (nodes or coordinator):
        raise UsageError("--all-reduce tests the nodes of a coordinator", "add --nodes")
    python, workdir, folder, disabled = _resolve(file, run_dir, here=not (nodes or coordinator))
    if only_hooks:
        if as_json:
            console.put_json({"hooks": hooks.to_json(disabled)})
        else:
            console.put("\n".join(hooks.listing(disabled)))
        return Exit.DONE
    if nodes or coordinator:
        facts, silent = _probe_nodes(coordinator or env.get(env.COORDINATOR), python, workdir, folder)
    else:
        from zrun.agent.launch.probe import probe_node

        facts, silent = {"": probe_node(python or sys.executable, workdir or ".", folder)}, []
    found = [one for node, fact in facts.items() for one in findings(node, fact)]
    found += compare_nodes(facts) if nodes or coordinator else []
    found += [
        Finding(
            "agent", Severity.PROBLEM, "the agent did not answer in time", "check the agent's log on that node", node
        )
        for node in silent
    ]
    if all_reduce:
        found += check_findings(_check_nodes(coordinator or env.get(env.COORDINATOR), python, workdir))
    bad = any(one.weight is Severity.PROBLEM for one in found)
    if as_json:
        console.put_json(
            {
                "healthy": not bad,
                "findings": [one.to_json() for one in found],
                "facts": facts,
                "hooks": hooks.to_json(disabled),
            }
        )
    else:
        _show(found)
        console.put("\nhooks in the ranks (details: --hooks; turn one off: --set disable_hooks=NAME)")
        for line in hooks.summary(disabled):
            console.put(textwrap.fill(line, 100, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False))
    return Exit.OWN_FAILURE if bad else Exit.DONE


def _resolve(file: Path | None, run_dir: Path | None, *, here: bool) -> tuple[str, str, str, list[str]]:
    """Return (python, workdir, runs directory, disabled hooks), each empty if unspecified. `here`: local defaults."""
    if file is None:
        return "", "", str((run_dir or Path("runs")).absolute()) if run_dir or here else "", []
    from zrun.spec.load import load_job

    spec = load_job(file)
    return (
        spec.python or "",
        spec.workdir,
        str((run_dir or file.absolute().parent / "runs").absolute()),
        spec.disable_hooks,
    )


def _probe_nodes(address: str, python: str, workdir: str, folder: str) -> tuple[dict[str, Any], list[str]]:
    if not address:
        raise UsageError(
            "--nodes requires a coordinator", "pass --coordinator URL, or omit --nodes to check this machine"
        )
    from zrun.client.http import Client

    with Client(address, token_from_env(), timeout_s=_TIMEOUT_S) as client:
        body = {"python": python, "workdir": workdir, "folder": folder}
        answer = client.call("POST", "/api/nodes/examine", body=body)
    if not answer["nodes"] and not answer["silent"]:
        raise UsageError(
            f"no node is connected to {address}", "run `zrun agent --join URL --token-file FILE` on each node"
        )
    return answer["nodes"], answer["silent"]


def _check_nodes(address: str, python: str, workdir: str) -> Any:
    from zrun.client.http import Client

    with Client(address, token_from_env(), timeout_s=_CHECK_TIMEOUT_S) as client:
        return client.call("POST", "/api/nodes/check", body={"python": python, "workdir": workdir})


def _show(found: list[Finding]) -> None:
    last = None
    for one in sorted(found, key=lambda one: one.node):
        if one.node != last and (one.node or last is not None):
            console.put(f"\n{one.node}" if last is not None else one.node)
        last = one.node
        word, style = _SIGNS[one.weight]
        console.put(f"{console.paint(f'{word:>8}', style, sys.stdout)}  {console.clean(one.text)}")
        if one.way_out:
            console.put(f"{'':>8}  -> {one.way_out}")
