"""`zrun doctor`: reports problems on this machine or on a coordinator's nodes, with hints.

zrun.agent.launch.probe collects the facts, and zrun.doctor evaluates them.
"""

import os
import pwd
import shutil
import socket
import sys
import tempfile
import textwrap
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zrun.cli.options import FILE, FOLDER, coordinator_option, env_file_option, json_option
from zrun.cli.output import console
from zrun.client.lookup import connect
from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.interpreters import default_python
from zrun.doctor import hooks
from zrun.doctor.node import hint_for_cuda, judge_node
from zrun.doctor.nodes import compare_nodes, judge_node_check
from zrun.doctor.report import FILE_NAME, Anonymizer, format_report
from zrun.doctor.result import CheckResult, Severity

if TYPE_CHECKING:
    from zrun.spec.job import JobSpec

_LABELS_AND_COLORS: Final = {
    Severity.OK: ("ok", "green"),
    Severity.NOTE: ("note", "cyan"),
    Severity.WARNING: ("warning", "yellow"),
    Severity.PROBLEM: ("PROBLEM", "red"),
}
_PROBE_TIMEOUT_S: Final = 180.0
_ALL_REDUCE_TIMEOUT_S: Final = 400.0
_NAME_VARIABLES: Final = ("USER", "LOGNAME", "SUDO_USER", "JUPYTERHUB_USER", "HOSTNAME", "SLURMD_NODENAME")


@click.command()
@click.argument("file", required=False, type=FILE)
@click.option("--nodes", is_flag=True, help="Check every node of the coordinator instead of this machine.")
@click.option("--all-reduce", is_flag=True, help="With --nodes, also test computation and all-reduce on idle nodes.")
@click.option("--gpu", is_flag=True, help="Also compare zrun with torchrun on the GPUs, and write a report (2 min).")
@click.option("--set", "overrides", multiple=True, metavar="a.b=c", help="With --gpu, override a field of its jobs.")
@click.option("--run-dir", type=FOLDER, help="Parent of the run directories (default: ./runs).")
@env_file_option("Check the job in FILE with the variables in this .env file.")
@click.option("--hooks", "only_hooks", is_flag=True, help="Only list every hook that zrun places in a rank.")
@coordinator_option
@json_option
def doctor(
    file: Path | None,
    nodes: bool,
    all_reduce: bool,
    gpu: bool,
    overrides: tuple[str, ...],
    run_dir: Path | None,
    env_files: tuple[Path, ...],
    only_hooks: bool,
    coordinator: str | None,
    as_json: bool,
) -> int:
    """Check that this machine can run jobs, or the job in FILE. Exit 1 if a problem would make jobs fail.

    Takes a few seconds: it imports torch and tests writes and file locks where the runs are stored.
    """
    on_cluster = bool(nodes or coordinator)
    if all_reduce and not on_cluster:
        raise UsageError("--all-reduce tests the nodes of a coordinator", "add --nodes")
    if overrides and not gpu:
        raise UsageError("--set changes the jobs of the GPU check", "add --gpu")
    if gpu and (on_cluster or only_hooks):
        raise UsageError("--gpu tests this machine", "run it on the node, without --nodes, --coordinator or --hooks")
    if env_files and file is None:
        raise UsageError("--env-file sets the variables of a job", "add its FILE")

    job = None
    if file is not None:
        from zrun.cli.job_options import load_with_env_files

        job = load_with_env_files(file, env_files)
        run_dir = run_dir or file.absolute().parent / "runs"
    if run_dir is None and not on_cluster:  # this machine's ./runs is no default for other nodes
        run_dir = Path("runs")
    # The folder whose writes and locks are tested, if any.
    runs_folder = "" if run_dir is None else str(run_dir.absolute())

    if gpu:
        return _check_gpus(job, runs_folder, overrides, as_json=as_json)

    python = ""
    workdir = ""
    disabled_hooks: list[str] = []
    if job:
        python = job.python or ""
        workdir = job.workdir
        disabled_hooks = job.disable_hooks
    if only_hooks:
        if as_json:
            console.put_json({"hooks": hooks.to_json(disabled_hooks)})
        else:
            console.put("\n".join(hooks.listing(disabled_hooks)))
        return Exit.DONE

    address = coordinator or env.get(env.COORDINATOR)
    # `facts` maps each node's name to what its probe has found. This machine has the name "".
    if on_cluster:
        facts, silent_nodes = _probe_nodes(address, python, workdir, runs_folder)
    else:
        from zrun.agent.launch.probe import probe_node

        facts = {"": probe_node(python or default_python(), workdir or ".", runs_folder)}
        silent_nodes = []

    checks = [check for node, node_facts in facts.items() for check in judge_node(node, node_facts)]
    if on_cluster:
        checks += compare_nodes(facts)
    checks += [
        CheckResult(
            "agent", Severity.PROBLEM, "the agent did not answer in time", "check the agent's log on that node", node
        )
        for node in silent_nodes
    ]
    if all_reduce:
        with connect(address, timeout_s=_ALL_REDUCE_TIMEOUT_S) as client:
            checks += judge_node_check(
                client.call("POST", "/api/nodes/check", body={"python": python, "workdir": workdir})
            )

    if as_json:
        console.put_json(_to_json(checks, facts, disabled_hooks))
    else:
        console.put("hooks in the ranks (details: --hooks; turn one off: --set disable_hooks=NAME)")
        for line in hooks.summary(disabled_hooks):
            console.put(textwrap.fill(line, 100, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False))
        console.put("")
        _show(checks)  # last, or the list would push a warning off the screen
    return Exit.DONE if _is_healthy(checks) else Exit.OWN_FAILURE


def _check_gpus(job: "JobSpec | None", folder: str, overrides: tuple[str, ...], *, as_json: bool) -> int:
    """Run the machine's checks and then the GPU check, showing each result as it comes."""
    from zrun.agent.launch.probe import probe_node
    from zrun.agent.launch.torchrun import find_rank_packages
    from zrun.core.commit import find_commit
    from zrun.doctor.gpu import check_gpus
    from zrun.doctor.gpu_runs import GpuRuns

    workdir = job.workdir if job else "."
    disabled_hooks = job.disable_hooks if job else []
    scratch = Path(tempfile.mkdtemp(prefix="zrun-doctor-"))
    checks: list[CheckResult] = []
    keep_logs = False

    def add(results: Iterable[CheckResult]) -> None:
        for check in results:
            checks.append(check)
            if not as_json:
                _show([check])

    try:
        gpu_runs = GpuRuns(scratch, find_rank_packages()["worker"], job, overrides)
        facts = probe_node(gpu_runs.spec.python or default_python(), workdir, folder)
        add(judge_node("", facts))

        first_gpu_check = len(checks)
        gpus, error = gpu_runs.find_gpus()
        if not gpus:
            text = f"the job's torch finds no GPU that it can use with NCCL{f': {error}' if error else ''}"
            add([CheckResult("gpus", Severity.PROBLEM, text, hint_for_cuda(facts["python"]))])
        else:
            if not as_json:
                console.put(f"\ntraining on {len(gpus)} GPU{'s' * (len(gpus) > 1)}, which takes about two minutes")
            add(check_gpus(gpu_runs, len(gpus)))
            # `way_out` is the advice of a check that has found something wrong.
            keep_logs = any(check.way_out for check in checks[first_gpu_check:])
    finally:
        if not keep_logs:
            shutil.rmtree(scratch, ignore_errors=True)

    settings = list(overrides)
    if disabled_hooks:
        settings.insert(0, f"disable_hooks={','.join(disabled_hooks)}")
    # The report has all GPU checks, but of the machine's checks only those that are not OK.
    machine_findings = [check for check in checks[:first_gpu_check] if check.weight is not Severity.OK]
    results = machine_findings + checks[first_gpu_check:]
    anonymizer = _make_anonymizer(job, gpu_runs.variables, [folder, str(scratch), gpu_runs.spec.python or ""])
    report = format_report(f"{facts['zrun']} {find_commit()}".strip(), facts, gpus, settings, results, anonymizer)
    file = _write_report(report)

    if as_json:
        report_fields = {"report": report, "report_file": file, "logs": str(scratch) if keep_logs else None}
        console.put_json(_to_json(checks, {"": facts}, gpu_runs.spec.disable_hooks) | report_fields)
    else:
        logs_note = f"\nthe logs, which are private, are in {scratch}" if keep_logs else ""
        console.put(f"{logs_note}\nthis report is meant for sharing:\n")
        console.put("\n".join(["```text", *map(console.escape_control_characters, report.splitlines()), "```"]))
        if file:
            console.put(f"\nit is also in {FILE_NAME}")
    return Exit.DONE if _is_healthy(checks) else Exit.OWN_FAILURE


def _make_anonymizer(job: "JobSpec | None", variables: Mapping[str, str], folders: list[str]) -> Anonymizer:
    """Return what removes the names of the user and the host, the secrets and the private paths from the report."""
    names = [socket.gethostname(), *(variables.get(name, "") for name in _NAME_VARIABLES)]
    with suppress(KeyError):  # a container's user may have no entry
        names.append(pwd.getpwuid(os.getuid()).pw_name)
    secret_names = job.secret_names if job else []
    secrets = [variables.get(name, "") for name in secret_names]
    return Anonymizer(variables, secrets, names, [*folders, str(Path.cwd()), sys.prefix])


def _write_report(report: str) -> str | None:
    """Return the file's path, or None after a warning."""
    file = Path(FILE_NAME).absolute()
    try:
        file.write_text(f"{report}\n", "utf-8", "backslashreplace")
    except OSError as error:
        console.say(f"zrun: could not write {file}: {error.strerror}")
        return None
    return str(file)


def _is_healthy(checks: list[CheckResult]) -> bool:
    return all(check.weight is not Severity.PROBLEM for check in checks)


def _to_json(checks: list[CheckResult], facts: dict[str, Any], disabled: list[str]) -> dict[str, Any]:
    listed = [check.to_json() for check in checks]
    return {"healthy": _is_healthy(checks), "findings": listed, "facts": facts, "hooks": hooks.to_json(disabled)}


def _probe_nodes(address: str, python: str, workdir: str, folder: str) -> tuple[dict[str, Any], list[str]]:
    """Return the facts of each node of the coordinator, and the names of the nodes that did not answer."""
    if not address:
        raise UsageError(
            "--nodes requires a coordinator", "pass --coordinator URL, or omit --nodes to check this machine"
        )
    with connect(address, timeout_s=_PROBE_TIMEOUT_S) as client:
        body = {"python": python, "workdir": workdir, "folder": folder}
        answer = client.call("POST", "/api/nodes/examine", body=body)
    if not answer["nodes"] and not answer["silent"]:
        raise UsageError(
            f"no node is connected to {address}", "run `zrun agent --join URL --token-file FILE` on each node"
        )
    return answer["nodes"], answer["silent"]


def _show(checks: list[CheckResult]) -> None:
    """Print the checks, grouped by node. Those that belong to no node come first, without a heading."""
    previous_node = ""
    for position, check in enumerate(sorted(checks, key=lambda check: check.node)):
        if check.node != previous_node:
            blank_line = "\n" if position else ""
            console.put(f"{blank_line}{check.node}")
        previous_node = check.node

        word, style = _LABELS_AND_COLORS[check.weight]
        console.put(
            f"{console.paint(f'{word:>8}', style, sys.stdout)}  {console.escape_control_characters(check.text)}"
        )
        if check.way_out:
            console.put(f"{'':>8}  -> {check.way_out}")
