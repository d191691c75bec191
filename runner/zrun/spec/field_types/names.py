"""Suggests replacements for unknown fields: typos, misplaced fields and names from other tools."""

import difflib
from typing import Final

from zrun.spec.syntax.nodes import Scalar
from zrun.spec.syntax.problem import Problems, quoted

_TABLE: Final = """
SkyPilot     num_nodes nodes | envs env | file_mounts - | job_recovery restart
SkyPilot     max_restarts_on_errors restart.max_restarts
SkyPilot     recover_on_exit_codes restart.rules | accelerators resources.gpus | cloud - | region -
TorchX       num_replicas nodes | max_retries restart.max_restarts | retry_policy restart.policy | entrypoint run
TorchX       workspace workdir | memMB resources.memory
Kubeflow     numNodes nodes | numProcPerNode nproc_per_node | resourcesPerNode resources | command run | trainer -
Kubeflow     terminationGracePeriodSeconds stop_grace | activeDeadlineSeconds max_duration | metadata name
JobSet       replicas nodes | parallelism nodes | failurePolicy restart | backoffLimit restart.max_restarts
HyperPod     nprocPerNode nproc_per_node | jobMaxRetryCount restart.max_restarts | restartPolicy restart.policy
HyperPod     logPattern watchdog.log_pattern | runPolicy restart
dstack       commands run | working_dir workdir | retry restart | stop_duration stop_grace | gpu resources.gpus
dstack       shm_size resources.shm | utilization_policy watchdog
Determined   slots_per_trial nproc_per_node | environment env | environment_variables env
Determined   preemption_timeout preempt.grace
Determined   max_slots nodes | log_policies watchdog.log_pattern
mcli         env_variables env | compute resources | scheduling restart | gpus resources.gpus
Accelerate   num_machines nodes | num_processes nproc_per_node | machine_rank - | main_process_ip -
Accelerate   main_process_port -
Accelerate   mixed_precision - | distributed_type -
Slurm        ntasks_per_node nproc_per_node | ntasks nproc_per_node | job_name name | time slurm.time | chdir workdir
Slurm        gpus_per_node resources.gpus | requeue restart | signal preempt.signals | nodelist placement.hosts
Slurm        exclusive slurm.options | partition slurm.partition | account slurm.account | mem resources.memory
Slurm        cpus_per_task resources.cpus | qos slurm.qos
Ray          num_workers nproc_per_node | runtime_env env | env_vars env | max_failures restart.max_restarts
Ray          resources_per_worker resources | submission_id name
torchrun     nnodes nodes | nproc nproc_per_node | max_restarts restart.max_restarts | rdzv_backend - | rdzv_endpoint -
torchrun     master_addr - | master_port - | node_rank - | rdzv_id - | monitor_interval - | standalone -
torchrun     log_dir - | script run | module run | entry_point run
NVRx         max_no_progress_cycles restart.max_without_progress | rank_heartbeat_timeout watchdog.step
NVRx         initial_rank_heartbeat_timeout watchdog.setup | rank_section_timeouts watchdog.phases
NVRx         workload_check_interval -
DeepSpeed    num_gpus nproc_per_node | hostfile placement.hosts | include placement.hosts
other        timeout watchdog.step | step_timeout watchdog.step | startup_timeout watchdog.setup
other        hang_timeout watchdog.step
other        checkpoint_timeout watchdog.save | sections watchdog.phases | heartbeat_timeout watchdog.step
other        cmd run | args run | arguments run | program run | retries restart.max_restarts
other        max_restart restart.max_restarts
other        cwd workdir | environ env | time_limit max_duration | checkpoint_dir checkpoint.dir
other        save_every checkpoint.every
other        save_steps checkpoint.every | checkpoint_every checkpoint.every | grace_period stop_grace
other        code restart.rules
other        hooks disable_hooks | no_hooks disable_hooks
other        exit_codes restart.rules | workers nproc_per_node | processes nproc_per_node | world_size nproc_per_node
other        fatal_exit_codes restart.rules | backoff_max restart.backoff | keep_last checkpoint.keep | random_seed seed
other        tags labels | webhook notify | min_nodes nodes | max_nodes nodes | elastic nodes | log_size logs.max_size
"""
"""Each line names a tool, and then pairs of that tool's field and zrun's. A `-` means that zrun needs none."""
TOTALS: Final = frozenset({"num_processes", "num_workers", "ntasks", "world_size"})
"""These count the whole job where nproc_per_node counts one node."""


def _read(table: str) -> dict[str, tuple[str, str]]:
    known: dict[str, tuple[str, str]] = {}
    for line in table.strip().splitlines():
        tool, _, rest = line.partition(" ")
        for pair in rest.split("|"):
            name, equivalent = pair.split()
            known.setdefault(name.lower(), (tool, equivalent))
    return known


FOREIGN: Final = _read(_TABLE)
"""Maps a lowercase name to (tool, zrun's dotted name or `-`)."""


def unknown_field(name: Scalar, block: str, block_fields: tuple[str, ...], problems: Problems) -> None:
    """Report an unknown field, with a suggestion if there is one. `block` is such as "restart", or "" at the top."""
    field_path = f"{block}.{name.text}" if block else name.text
    suggestion = suggest_field(name.text, block_fields, problems.paths)
    # A name like `slurm.constraint` that is no typo is probably an option of sbatch for which zrun has no field.
    if block == "slurm" and not suggestion.startswith(("did you mean", "this field is from Slurm")):
        suggestion = "any other option of sbatch goes in slurm.options, as --NAME=VALUE"
    expected = "" if suggestion else f"one of {', '.join(block_fields)}"
    problems.add(name.span, f"unknown field {quoted(field_path)}", expected=expected, suggestion=suggestion)


def suggest_field(text: str, block_fields: tuple[str, ...], paths: tuple[str, ...]) -> str:
    """Return a suggestion for an unknown name, or an empty string.

    `block_fields` are the valid names in the same block, and `paths` the dotted names of all fields of a job.
    """
    if len(text) > 64:  # far longer than any field, and slow to compare
        return ""
    if text == "<<":
        return "merge keys are not part of YAML 1.2; write the fields out"

    name = text.replace("-", "_")
    if name in block_fields:
        return f"did you mean {name}?"

    # The order of preference: a named tool's field, a close typo, a common name (the tool `other` in the table), a
    # misplaced field, a distant typo, and at last a typo of a field in another block.
    foreign = FOREIGN.get(name.lower())
    if foreign and foreign[0] != "other":
        return _suggest_equivalent(foreign, name)
    # Against a common name, a distant typo wins too: a similar field of this block is the likelier meaning.
    near = difflib.get_close_matches(name.lower(), block_fields, n=1, cutoff=0.6 if foreign else 0.8)
    if near:
        return f"did you mean {near[0]}?"
    if foreign:
        return _suggest_equivalent(foreign, name)

    if elsewhere := [path for path in paths if path.rsplit(".", 1)[-1] == name]:
        return (
            f"it belongs under {' or '.join(elsewhere)}" if "." in elsewhere[0] else f"it belongs at the top, as {name}"
        )

    if near := difflib.get_close_matches(name.lower(), block_fields, n=1, cutoff=0.6):
        return f"did you mean {near[0]}?"
    # `reversed` lets the first path win where several blocks have a field of one name.
    paths_by_name = {path.rsplit(".", 1)[-1]: path for path in reversed(paths)}
    if far := difflib.get_close_matches(name.lower(), list(paths_by_name), n=1, cutoff=0.75):
        return f"did you mean {paths_by_name[far[0]]}?"
    return ""


def _suggest_equivalent(foreign: tuple[str, str], name: str) -> str:
    tool, equivalent = foreign
    origin = "this field is from another tool" if tool == "other" else f"this field is from {tool}"
    if equivalent == "-":
        return f"{origin}; zrun does not need it"
    if name in TOTALS:
        return f"{origin} and counts the whole job; use {equivalent}, counted per node"
    return f"{origin}; use {equivalent}"
