"""Turns the diagnostics collected on one node into results, without I/O.

The node's facts have one entry for each subject in _CHECKS, such as `"shm": {"bytes": ..., "free_bytes": ...}`. An
entry that could not be collected has the key `problem`.

Each check takes its own entry as `fact`, and then all entries as `all_facts`. It yields *judgements*: a severity,
a text, and a hint at the remedy.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from zrun.core import support
from zrun.core.hooks import versions
from zrun.core.hooks.table import SUPPORTED
from zrun.core.host import locks
from zrun.doctor.result import CheckResult, Severity

Facts = Mapping[str, Any]
_GIB: Final = 1 << 30
MIN_SHM_BYTES: Final = _GIB
"""Docker's default is 64 MB, and data loader workers pass whole batches through shared memory."""
MIN_FILES: Final = 4096
MIN_FREE_DISK_BYTES: Final = _GIB
SLOW_DISK: Final = 100e6
"""In bytes written per second."""
SLOW_SYNC_S: Final = 0.05
_UNLIMITED: Final = (-1, (1 << 64) - 1)
"""RLIM_INFINITY, as a signed and as an unsigned number."""
_CUDA_NEEDED: Final = "install a CUDA build of torch in that environment"


def judge_node(node: str, all_facts: Facts) -> list[CheckResult]:
    """Return the node's results in display order, including the checks that passed."""
    results: list[CheckResult] = []
    for subject, check in _CHECKS.items():
        fact = all_facts.get(subject) or {}
        if "problem" in fact:
            results.append(
                CheckResult(subject, Severity.PROBLEM, f"{subject}: {fact['problem']}", _hint_for(subject, fact), node)
            )
        else:
            results += [
                CheckResult(subject, severity, text, hint, node) for severity, text, hint in check(fact, all_facts)
            ]
    return results


_Judgements = Iterator[tuple[Severity, str, str]]


def _python(fact: Facts, all_facts: Facts) -> _Judgements:
    nccl = f", NCCL {fact['nccl']}" if fact.get("nccl") else ""
    cuda = f"CUDA {fact['cuda']}" if fact.get("cuda") else "CPU only"
    python = str(fact.get("version"))
    torch = str(fact.get("torch"))

    if problem := support.rank_problem(python, torch):
        yield Severity.PROBLEM, problem, "upgrade it, or set `python` in the job file to another interpreter"
        return
    yield Severity.OK, f"python {python}, torch {torch} ({cuda}{nccl})", ""

    if limitation := support.rank_limitation(python):
        yield Severity.NOTE, limitation, f"use Python {support.BYTECODE_RANGE} for the ranks"
    for library, version in {"torch": torch, **(fact.get("libraries") or {})}.items():
        if library in SUPPORTED and (text := versions.describe_untested(library, str(version))):
            yield Severity.NOTE, text, versions.ADVICE

    yield from _cuda(fact, all_facts.get("gpus") or {})


def _cuda(torch_fact: Facts, gpus: Facts) -> _Judgements:
    """Judge whether torch can use the GPUs. `selected` counts those that CUDA_VISIBLE_DEVICES names, if it is set."""
    gpu_count = len(gpus.get("found") or [])
    selected = gpus.get("selected", gpu_count)
    seen = torch_fact.get("gpus_seen")
    if gpu_count and not torch_fact.get("cuda"):
        text = f"{gpu_count} GPU(s), but the torch of {torch_fact.get('path')} is a CPU build"
        yield Severity.PROBLEM, text, _CUDA_NEEDED
    elif gpu_count and not selected:
        yield (
            Severity.PROBLEM,
            f"CUDA_VISIBLE_DEVICES selects none of the {gpu_count} GPU(s)",
            "correct it, or unset it",
        )
    elif (gpu_count or seen) and (error := torch_fact.get("cuda_error")):
        yield Severity.PROBLEM, f"torch cannot start CUDA: {error}", hint_for_cuda(torch_fact)
    elif gpu_count and seen != selected:
        text = f"torch sees {seen} of {selected} GPUs"
        yield Severity.PROBLEM, text, "check CUDA_VISIBLE_DEVICES, and that the driver supports torch's CUDA version"


def hint_for_cuda(torch_fact: Facts) -> str:
    """Return the remedy for a torch that can use no GPU."""
    if cuda := torch_fact.get("cuda"):
        return f"use a GPU node whose driver supports CUDA {cuda} (see nvidia-smi), or a torch for an older CUDA"
    return "run this on a GPU node, with a CUDA build of torch"


def _system(fact: Facts, _: Facts) -> _Judgements:
    # This maps each kernel feature that does not work to the reason.
    missing = fact["unavailable"]
    if not missing:
        yield Severity.OK, "pidfd and memfd are available", ""
    if "pidfd" in missing:
        text = f"no pidfd ({missing['pidfd']}): processes are polled instead"
        yield Severity.NOTE, text, "pidfd needs Linux 5.3 and a seccomp profile that allows pidfd_open"
    if "memfd" in missing:
        text = f"no memfd ({missing['memfd']}): snapshots must fit in half of /dev/shm, or jobs resume from disk"
        yield Severity.NOTE, text, "allow memfd_create in the seccomp profile, or enlarge /dev/shm"
    if not fact["exit_status"]:
        text = "/proc shows no exit statuses (gVisor?): a verdict may not name the signal that killed a rank"
        yield Severity.NOTE, text, "end scripts by returning or with sys.exit; os._exit(0) counts as a failure here"


def _ptrace(fact: Facts, _: Facts) -> _Judgements:
    scope = fact.get("scope")
    # From Yama's scope 2 on, an unprivileged process cannot attach to any other. A kernel without Yama has no scope.
    if fact.get("works") and (scope is None or scope < 2):
        yield Severity.OK, "native stack traces are available (ptrace)", ""
        return

    why = f"kernel.yama.ptrace_scope is {scope}" if scope is not None and scope >= 2 else str(fact.get("why"))
    hint = "`sysctl kernel.yama.ptrace_scope=1`; in a container add the capability SYS_PTRACE"
    yield Severity.NOTE, f"no native stack traces (Python stacks still work): {why}", hint


def _shm(fact: Facts, _: Facts) -> _Judgements:
    text = f"{fact['bytes'] / _GIB:.3g} GiB of shared memory (/dev/shm), {fact['free_bytes'] / _GIB:.3g} free"
    if fact["bytes"] < MIN_SHM_BYTES:
        hint = "`docker run --shm-size=16g`, or in Kubernetes an emptyDir with `medium: Memory` at /dev/shm"
        yield Severity.WARNING, f"{text}: too little for loaders with workers", hint
    elif fact["free_bytes"] * 10 < fact["bytes"]:
        yield Severity.WARNING, f"{text}: nearly full", "look for leftover files with `ls -lS /dev/shm`"
    else:
        yield Severity.OK, text, ""


def _limits(fact: Facts, all_facts: Facts) -> _Judgements:
    soft, hard = fact["open_files"]
    if soft not in _UNLIMITED and soft < MIN_FILES:
        hint = f"`ulimit -n {MIN_FILES if hard in _UNLIMITED else min(hard, 1 << 16)}` before you start zrun"
        if hard not in _UNLIMITED and hard < MIN_FILES:
            hint = "raise `nofile` in /etc/security/limits.conf, or LimitNOFILE= of the agent's unit"
        yield Severity.WARNING, f"only {soft} open files per process: data loaders and sockets need more", hint
    else:
        yield Severity.OK, f"{'unlimited' if soft in _UNLIMITED else soft} open files per process", ""

    lockable = fact["locked_memory"][0]
    if lockable not in _UNLIMITED and (all_facts.get("gpus") or {}).get("found"):
        text = f"only {lockable >> 10} KiB of memory may be locked: RDMA (InfiniBand, RoCE) cannot register its buffers"
        hint = "`ulimit -l unlimited`, or LimitMEMLOCK=infinity of the agent's unit; in a pod, of containerd's unit"
        yield Severity.WARNING, text, hint


def _ports(fact: Facts, _: Facts) -> _Judgements:
    taken = fact["taken"]
    span = f"{fact['first']}-{fact['last']}"
    if len(taken) * 2 > fact["tried"]:
        hint = f"find the listeners with `ss -ltnp`; rank 0 needs one free port in {span}"
        yield Severity.WARNING, f"{len(taken)} of {fact['tried']} ports tried in {span} are taken", hint
    else:
        yield Severity.OK, f"ports {span} are free", ""

    # The kernel gives outgoing connections a port in this [first, last] range, and so may take one that rank 0 needs.
    ephemeral_range = fact["outgoing"]
    if ephemeral_range and ephemeral_range[0] <= fact["last"] and ephemeral_range[1] >= fact["first"]:
        hint = '`sysctl net.ipv4.ip_local_port_range="32768 60999"`'
        text = f"the ephemeral port range {ephemeral_range[0]}-{ephemeral_range[1]} overlaps the rendezvous ports"
        yield Severity.NOTE, text, hint


def _disk(fact: Facts, _: Facts) -> _Judgements:
    if not fact:
        yield Severity.NOTE, "disk not tested: no run directory was given", "pass a job file or --run-dir"
        return

    disk = f"{fact['folder']} ({fact['kind'] or 'unknown file system'})"
    speed = f"{fact['write_bytes_s'] / 1e6:.0f} MB/s, fsync {fact['fsync_s'] * 1000:.1f} ms"
    text = f"{disk}: {speed}, {fact['free_bytes'] / _GIB:.3g} GiB free"
    # On a nearly full disk, the test has written too little to judge the speed.
    if fact["free_bytes"] < MIN_FREE_DISK_BYTES:
        yield Severity.WARNING, text, "free disk space, or move runs and checkpoints: --run-dir, checkpoint.dir"
    elif fact["write_bytes_s"] < SLOW_DISK or fact["fsync_s"] > SLOW_SYNC_S:
        yield Severity.WARNING, text, "keep runs and checkpoints on a faster disk: --run-dir, checkpoint.dir"
    else:
        yield Severity.OK, text, ""

    broken_locks = [name for name, works in fact["locks"].items() if not works]
    if broken_locks:
        text = f"{disk}: file locks do not work ({', '.join(broken_locks)}): two launches could run the same job"
        yield Severity.PROBLEM, text, locks.ADVICE
    elif fact["network"]:
        text = f"{disk} is a network file system, where SQLite's write-ahead log does not work"
        yield Severity.NOTE, text, "keep the coordinator's journal on a local disk: `zrun coordinator --dir`"


def _gpus(fact: Facts, _: Facts) -> _Judgements:
    gpus = fact["found"]
    if not gpus and fact.get("devices"):
        yield Severity.WARNING, "there are NVIDIA devices, but no nvidia-smi", "install the driver's tools on this node"
    elif not gpus:
        yield Severity.OK, "no GPU", ""
    else:
        drivers = ", ".join(sorted({gpu["driver"] for gpu in gpus}))
        yield Severity.OK, f"{len(gpus)} x {gpus[0]['name']}, driver {drivers}", ""

    for gpu in gpus:
        name = f"GPU {gpu['index']}"
        # The values are texts from nvidia-smi, which has no number for a GPU without ECC.
        if gpu["uncorrected"].isdecimal() and int(gpu["uncorrected"]):
            text = f"{name}: {gpu['uncorrected']} uncorrected ECC errors since the driver was loaded"
            yield Severity.PROBLEM, text, "run `nvidia-smi -r` or reboot; if they recur, take the GPU out of service"
        if gpu["pending_retirement"].lower() == "yes":
            yield Severity.WARNING, f"{name}: memory pages are pending retirement", "reboot this node when it is idle"
        if gpu["ecc"].lower() == "disabled":
            text = f"{name}: ECC is off: bit flips can silently corrupt the weights"
            yield Severity.WARNING, text, f"`nvidia-smi -i {gpu['index']} -e 1`, then reboot"


def _hardware(fact: Facts, _: Facts) -> _Judgements:
    for fault in fact.get("faults", ()):
        yield Severity.PROBLEM, fault, "reboot the node; if the problem remains, take it out of service"
    if unchecked := fact.get("unchecked"):
        yield Severity.WARNING, unchecked, "`python -m zrun.agent.host.nvml_reader` shows the whole error"


_CHECKS: Final[dict[str, Callable[[Facts, Facts], _Judgements]]] = {
    "python": _python,
    "gpus": _gpus,
    "hardware": _hardware,
    "shm": _shm,
    "limits": _limits,
    "ptrace": _ptrace,
    "ports": _ports,
    "disk": _disk,
    "system": _system,
}


def _hint_for(subject: str, fact: Facts) -> str:
    """Return the hint for a diagnostic that could not be collected."""
    return {
        "python": f"try `{fact.get('path', 'python')} -c 'import torch'` on this node, or set `python` in the job file",
        "gpus": "`nvidia-smi` must work on this node: reload the driver, or reboot",
        "disk": "set --run-dir to a writable directory",
    }.get(subject, "")
