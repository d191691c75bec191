"""The advice for a failed job, by cause, phase and what was measured.

The first row that matches applies. If none does, there is no advice. A row names only settings that act on every job
that it matches, and repeats no fact of the verdict's other rows.
"""

from typing import Final, NamedTuple

from zrun.core.diagnosis.gpu_memory import Filler
from zrun.core.diagnosis.growth import Resource, advise_on
from zrun.decisions.advice.evidence import gather_evidence
from zrun.decisions.advice.terms import Cause, Evidence, Sign, When
from zrun.decisions.hang.stall_terms import LINK_CHECKS
from zrun.decisions.job.state import Incident, Job


class Row(NamedTuple):
    """One piece of advice, with the phase and the sign that it needs.

    A *sign* is something that zrun has observed, such as LEAK for a use of memory that has kept growing.
    A phase or a sign of None matches any. The text's fields are filled from `Evidence.template_values`, for example:

        {at}          " at train.py:52", or nothing if no line is to blame
        {suspects}    "look for a cache in the dataset"
        {timeout}     " of " and the timeout's length, or nothing
        {setting}     "watchdog.patience", or where the script sets its timeout
    """

    when: When | None
    sign: Sign | Filler | None
    text: str

    def matches(self, evidence: Evidence) -> bool:
        return self.when in (None, evidence.when) and (self.sign is None or self.sign in evidence.signs)


_LEAK: Final = Row(None, Sign.LEAK, "{suspects}; if the growth is intended, raise the limit")
_MORE_MEMORY: Final = "give the job more memory"
_LOOK_AT_LOAD: Final = "an earlier attempt fitted, so look at how the checkpoint is loaded"
_LARGER_SHM: Final = "enlarge /dev/shm (--shm-size for Docker, or a volume in memory on Kubernetes)"
_RAISE_TIMEOUT: Final = "raise the script's own collective timeout{timeout} ({setting})"

# Each row is Row(phase, sign, text). A `Filler` is a sign that says what has filled the GPU.
TABLE: Final[dict[Cause, tuple[Row, ...]]] = {
    Cause.GPUS: (
        Row(None, None, "start at most one rank per GPU, and check CUDA_VISIBLE_DEVICES and the script's device index"),
    ),
    Cause.GPU_MEMORY: (
        Row(None, Sign.LEAK, "{suspects}"),
        Row(None, Filler.GROWTH, "what stays allocated between steps has grown by {grown}: {suspects}"),
        Row(
            None,
            Filler.OTHER_PROCESS,
            "another process seems to hold {others} of the GPU: look for it with nvidia-smi, and check that each rank "
            "uses only its own GPU",
        ),
        Row(None, Filler.FRAGMENTATION, "torch's cache had the room, but is fragmented: set {option}"),
        Row(
            When.STEP,
            Filler.LARGER_STEP,
            "no earlier step needed more than {usual}: look for an unusually large batch, and limit the length or "
            "size of its samples",
        ),
        Row(None, Filler.FRACTION, "the process has limited itself to {allowed}: raise its memory fraction"),
        Row(
            None,
            Sign.ONLY_RESUME_FAILS,
            f'{_LOOK_AT_LOAD}: pass map_location="cpu" to torch.load, and delete its result once the state is restored',
        ),
        Row(
            When.EVALUATION,
            Sign.IN_TRAINER,
            "make the evaluation need less: lower per_device_eval_batch_size, or set eval_accumulation_steps to move "
            "its predictions off the GPU",
        ),
        Row(
            When.EVALUATION,
            None,
            "make the evaluation need less: use smaller batches and torch.no_grad(), and keep no outputs on the GPU",
        ),
        Row(When.SAVE, None, "make the save need less: write the state in shards, or gather it on the CPU"),
        Row(When.START, None, "use less GPU memory (a sharded model, a lower precision, a smaller micro-batch)"),
        Row(
            When.STEP, None, "use less GPU memory (a smaller micro-batch, shorter sequences, activation checkpointing)"
        ),
    ),
    Cause.HOST_MEMORY: (
        _LEAK,
        Row(
            None,
            Sign.ONLY_RESUME_FAILS,
            f"{_LOOK_AT_LOAD}: pass mmap=True to torch.load, and delete its result once the state is restored; or "
            f"{_MORE_MEMORY}",
        ),
        Row(
            When.EVALUATION,
            Sign.GREW_IN_PHASE,
            "look for predictions or logits that the evaluation keeps, and reduce each batch to what its metric needs",
        ),
        Row(
            When.SAVE,
            None,
            f"{_MORE_MEMORY}, or make the save need less: write the state in shards, without gathering it first",
        ),
        Row(
            None, Sign.GREW_IN_PHASE, "look for what the script collects there; if it needs all of it, raise the limit"
        ),
        Row(None, Sign.LARGE_WORKERS, f"{_MORE_MEMORY}, or use fewer DataLoader workers, which held {{workers}}"),
        Row(When.EVALUATION, None, f"{_MORE_MEMORY}, or make the evaluation keep fewer predictions at a time"),
        Row(When.START, None, f"{_MORE_MEMORY}, or load less of the model and the data at once"),
        Row(
            When.STEP,
            Sign.STEPS_HAVE_FITTED,
            f"{_MORE_MEMORY}, or look for what the script does at step {{step}} and not in the steps before it",
        ),
        Row(When.STEP, None, f"{_MORE_MEMORY}, or use smaller batches"),
        Row(None, None, _MORE_MEMORY),
    ),
    Cause.SHARED_MEMORY: (
        Row(None, Sign.LEAK, f"{{suspects}}; if the growth is intended, {_LARGER_SHM}"),
        Row(None, Sign.IN_LOADER, f"{_LARGER_SHM}, or lower the DataLoader's num_workers or prefetch_factor"),
        Row(None, None, _LARGER_SHM),
    ),
    Cause.OPEN_FILES: (_LEAK, Row(None, None, f"{advise_on(Resource.OPEN_FILES)}, or raise the limit with ulimit -n")),
    Cause.MAPPINGS: (_LEAK,),
    Cause.LOCKED_MEMORY: (Row(None, None, "raise the locked-memory limit (ulimit -l) on the node"),),
    Cause.NETWORK_ADAPTER: (Row(None, None, "check the state of the node's network adapter, and NCCL's settings"),),
    Cause.DISK: (
        Row(None, Sign.FILE_TOO_LARGE, "raise the limit on a file's size (ulimit -f), or write smaller files"),
        Row(None, Sign.NO_INODES, "delete files, however small, then run `zrun resume {job}`"),
        Row(None, None, "free some disk space, then run `zrun resume {job}`"),
    ),
    Cause.SETUP: (Row(None, None, "fix the set-up"),),
    Cause.OUT_OF_STEP: (
        Row(
            None,
            Sign.REFUSED_BY_DDP,
            "make all ranks use the same parameters in each step, or set DDP's find_unused_parameters",
        ),
        Row(
            None,
            Sign.SHARDED_MODULE,
            "make all ranks run and save each sharded module together: look for a call or a module that some skip, or "
            "for different numbers of batches or generated tokens",
        ),
        Row(None, Sign.ONLY_SIZES_DIFFER, "make all ranks pass tensors of the same size and type to that collective"),
        Row(
            None,
            None,
            "make all ranks call the same collectives in the same order: look for a call that only some make, or for "
            "different numbers of batches",
        ),
    ),
    Cause.SCRIPT_TIMEOUT: (
        Row(When.START, Sign.WORKING, f"{_RAISE_TIMEOUT}, or do that work before the job starts"),
        Row(None, Sign.WORKING, _RAISE_TIMEOUT),
        Row(None, None, f"fix the hang{{at}}; if it is only a long pause, {_RAISE_TIMEOUT}"),
    ),
    Cause.NOT_CONNECTED: (Row(None, None, LINK_CHECKS),),
    Cause.GROUP_ARGUMENTS: (Row(None, None, "{arguments}"),),
    Cause.HANG: (
        Row(None, Sign.WORKING, "look for an endless loop{at}, or raise {setting} if the work takes that long"),
        Row(None, Sign.UNPROVED, "fix the hang{at}, or raise {setting} if it is only a long pause"),
        Row(None, Sign.REPEATS, "fix the hang{at}"),
    ),
    Cause.ERROR: (
        Row(
            None,
            Sign.NAN_WEIGHTS,
            "look for the earlier step that has made the weights NaN, as with torch.autograd.set_detect_anomaly(True), "
            "and check that the newest save is from before it",
        ),
        Row(
            None,
            Sign.BAD_SAMPLE,
            "repair the sample, or fix the error{at}; zrun replaces only what it has seen to be training data",
        ),
        Row(
            None,
            Sign.GOT_FURTHER,
            "an earlier attempt got further, so look for what differs now{at}: files that it left behind, the inputs "
            "or the script",
        ),
        Row(None, Sign.REPEATS, "fix the error{at}"),
    ),
    Cause.OWN_ERROR: (
        Row(
            None,
            Sign.HAS_SWITCH,
            "report this error of zrun's ({own_place}), and turn that part off with `--set {switch}`",
        ),
        Row(
            None,
            None,
            "report this error of zrun's ({own_place}), unless the script has given it a wrong value; no switch turns "
            "that part off",
        ),
    ),
}


def advise(job: Job, incident: Incident, *, recurs: bool) -> str:
    """Return the advice, or "". With `recurs`, another attempt has ended in the same way."""
    if incident.verdict is None:
        return ""
    evidence = gather_evidence(job, incident, incident.verdict, recurs=recurs)
    row = next((row for row in TABLE.get(evidence.cause, ()) if row.matches(evidence)), None)
    return row.text.format_map(evidence.template_values) if row is not None else ""
