"""Runs this node's half of a pairwise node check, with one process per GPU.

To tell whether a node's hardware works, the coordinator has two nodes compute and all-reduce together. Each process
runs worker/node_check.py and prints the stages that it reaches. The node whose request has no port hosts torch's
rendezvous store and has the lower ranks. It picks a port, and reports that for the other node.
"""

import asyncio
import math
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from zrun.agent.host.children import child_process, output_lines
from zrun.agent.host.networks import networks, rank_variables
from zrun.agent.launch import torchrun
from zrun.core import env
from zrun.core.errors import LaunchError
from zrun.core.host.ports import free_port
from zrun.core.interpreters import default_python
from zrun.core.strings.redact import Redactor
from zrun.spec.copied_job import in_copy
from zrun.spec.job import JobSpec, spec_from_dict
from zrun.wire.node_check import STAGES, STARTUP_S, CheckOutcome, CheckStage, PairCheck
from zrun.wire.order import Examine, JobConfig, LaunchPlan, Peer

_STAGE_LINES: Final = {f"zrun-check {stage}": stage for stage in STAGES}
_BANDWIDTH_LINE: Final = re.compile(r"zrun-bandwidth (\d+)")


async def run_check(
    request: Examine, config: JobConfig | None, report_port: Callable[[int], None], report_reducing: Callable[[], None]
) -> CheckOutcome:
    """Return the outcome of the process that got least far. `config` belongs to the job that the request names."""
    check = request.check
    if check is None or (check.job and config is None):
        return CheckOutcome("startup", "the agent does not know the job")

    # A check for `zrun doctor` belongs to no job, and so has no config.
    default_spec = JobSpec("check", [], python=request.python or default_python(), workdir=request.workdir or ".")
    spec = in_copy(spec_from_dict(config.spec)) if config else default_spec
    try:
        variables = _environment(check, spec, config.env if config else env.snapshot())
        port = check.port or free_port()
    except LaunchError as error:
        return CheckOutcome("startup", str(error))
    hosts_store = not check.port
    if hosts_store:
        report_port(port)

    # The script's arguments are the store's address and port, rank, world size, GPU (-1 for none) and time limit.
    script = torchrun.find_rank_packages()["worker"] / "node_check.py"
    process_count = check.gpus or 1
    limit_s = math.ceil(STARTUP_S + check.timeout_s) + 5
    first_rank = 0 if hosts_store else process_count
    command = [torchrun.python_of(spec), str(script), check.addresses[0], str(port)]
    commands = []
    for local_rank in range(process_count):
        device = local_rank if check.gpus else -1
        commands.append([*command, str(first_rank + local_rank), str(2 * process_count), str(device), str(limit_s)])

    # The coordinator times the all-reduce without the imports, so tell it when the last process has got there.
    unready_processes = process_count

    def on_reducing() -> None:
        nonlocal unready_processes
        unready_processes -= 1
        if not unready_processes and check.report_reducing:
            report_reducing()

    runs = (_run_process(argv, variables, spec.workdir, check.timeout_s, on_reducing) for argv in commands)
    outcomes = await asyncio.gather(*runs)
    worst = min(outcomes, key=lambda outcome: outcome.progress)
    problem = Redactor(config.secrets.values() if config else ()).text(worst.error)[:300]
    return CheckOutcome(worst.stage, problem, max(outcome.bytes_per_s for outcome in outcomes))


def _environment(check: PairCheck, spec: JobSpec, submitted_env: Mapping[str, str]) -> dict[str, str]:
    """Select the same devices and network as for the job's ranks."""
    # Launchers' variables, such as RANK, are dropped. `asked` keeps tuning variables that the job sets itself.
    submitted_variables, _ = env.without_launcher_variables(submitted_env)
    job_variables, _ = env.without_launcher_variables(spec.env, asked=True)
    variables = submitted_variables | job_variables
    if (selection := torchrun.device_selection(spec, submitted_env)) is not None:
        variables[torchrun.GPUS] = selection
    variables |= torchrun.visible_devices_env(check.devices, env.get(torchrun.GPUS))

    # The plan serves only to select the network interface.
    peers = [Peer("", address) for address in check.addresses]
    plan = LaunchPlan(
        attempt=0,
        node_rank=1 if check.port else 0,  # the store's host, which is given no port, comes first
        nnodes=2,
        nproc=check.gpus,
        master_addr=check.addresses[0],
        master_port=check.port,
        peers=peers,
    )
    return rank_variables(plan, networks(), explicit=spec.placement.interface != "auto") | variables


async def _run_process(
    argv: list[str], variables: Mapping[str, str], workdir: str, timeout_s: float, on_reducing: Callable[[], None]
) -> CheckOutcome:
    """Run one process, and return the last stage that it has printed, with its error unless that stage is "done".

    It has STARTUP_S to reach the stage "compute", and `timeout_s` from there.
    """
    stage: CheckStage = "startup"
    last_line = error_line = ""
    bytes_per_s = 0
    cwd = workdir if await asyncio.to_thread(Path(workdir).is_dir) else None

    try:
        async with child_process(argv, variables, cwd) as child, asyncio.timeout(STARTUP_S) as limit:
            async for line in output_lines(child):
                if measured := _BANDWIDTH_LINE.fullmatch(line):
                    bytes_per_s = int(measured[1])
                if line not in _STAGE_LINES:
                    # Other output may explain a failure in this stage. A line like "RuntimeError: ..." does so best.
                    last_line = line
                    if "Error: " in line:
                        error_line = line
                    continue
                stage = _STAGE_LINES[line]
                last_line = ""
                error_line = ""
                if stage == "compute":
                    limit.reschedule(asyncio.get_running_loop().time() + timeout_s)
                elif stage == "all-reduce":
                    on_reducing()
            error = error_line or last_line or f"exit status {await child.wait()}"
    except TimeoutError:
        error = f"no result within {STARTUP_S if stage == 'startup' else timeout_s:g} s"
    except (OSError, ValueError) as failure:
        error = str(failure)

    if stage == "done":
        return CheckOutcome(stage, "", bytes_per_s)
    if torchrun.address_in_use(error) or "out of memory" in error:
        return CheckOutcome("startup", error)  # another program is in the way, which says nothing about the hardware
    return CheckOutcome(stage, error)
