"""Runs each command bare and behind zrun, and demands the same result, apart from the rows of differences.py.

Every start is cold. zrun's settings are the defaults, unless a line shows an option.
"""

import re
import signal
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from tests.clusters.slurm import Slurm
from tests.support.servers import free_ports
from tests.transparency import checks, drivers
from tests.transparency import differences as allowed
from tests.transparency.comparison import collect, compare, describe
from tests.transparency.differences import DIFFERENCES, Form
from tests.transparency.sides import in_place


@dataclass(frozen=True)
class Case:
    name: str
    line: str
    """For bash, with zrun's place marked as sides.py describes. PORT stands for a free port."""
    leaves: str
    """The files that the bare line must leave, so that two failures do not pass as equal."""
    differences: tuple = ()
    drive: Callable = drivers.to_the_end
    status: int = 0
    """That of the bare line."""
    jobs: int | None = 1
    """How many runs zrun must leave, since a launch that escapes would be equal too."""
    check: Callable | None = None
    warns: str = ""
    """An expression for the warnings that zrun may print."""
    unordered: tuple = ()
    """The subjects to which several processes write."""
    random_files: tuple = ()
    """Files whose contents differ between any two runs."""
    marks: tuple = ()

    @property
    def form(self):
        return Form.IN_PLACE if "[torchrun|" in self.line else Form.IN_FRONT


FRAMEWORK = (pytest.mark.extended,)
MAKE = (pytest.mark.system("make"),)
SLURM = (pytest.mark.system("root", "slurmctld"),)
LONE = (allowed.UNBUFFERED,)
"""A Python script that is zrun's only rank."""
LONE_CHILD = (allowed.UNBUFFERED, allowed.SESSION)
"""The same, where the bare script would be a child within its caller's session."""
TORCHRUN = (allowed.RENDEZVOUS, allowed.LAUNCHER_LINES)
"""torchrun chooses a port, and has something to say."""

# fmt: off
COMMANDS = [
    Case("script", "[zrun] python loop.py", "model.pt", LONE),
    Case("module", "[zrun] python -m member one", "one.pt", LONE),
    Case("script-twice", "[zrun] python member.py one", "one.pt", LONE, drivers.twice, jobs=2),
    Case("shell-script", "[zrun] bash stages.sh 3", "data.pt first.pt first.log second.pt ledger", TORCHRUN, status=3, jobs=2),
    Case("shell-script-twice", "[zrun] bash stages.sh 0", "first.pt second.pt ledger", TORCHRUN, drivers.twice, jobs=4),
    Case("lines-without-launcher", "[zrun] bash lines.sh", "data.pt prepared.log model-2.pt ledger", LONE_CHILD, status=7, jobs=2, marks=FRAMEWORK),
    Case("sampling-lines", "[zrun] bash sampling.sh", "shard-0 shard-1 shard-launched-0 shard-launched-1", jobs=None,
         random_files=("shard-0", "shard-1", "shard-launched-0", "shard-launched-1"), check=checks.drew_other_samples_in_each_line),
    Case("parallel-launches", "[zrun] bash parallel.sh", "left.pt right.pt left.log right.log", (allowed.RENDEZVOUS,), jobs=2),
    Case("tool", "[zrun] tuner train", "train.pt", LONE, drivers.with_tool),
    Case("tool-with-launcher", "[zrun] tuner launch", "tuned.pt", (*LONE, *TORCHRUN), drivers.with_tool, status=4),
    Case("make-with-launcher", "[zrun] make", "launched.pt ledger", TORCHRUN, marks=MAKE),
    Case("nohup", "nohup [zrun] python member.py one", "one.pt", LONE, drivers.hangup_in("one")),
    Case("background", "[zrun] python member.py one & wait $!", "one.pt", LONE_CHILD),
    Case("nohup-shell-script", "nohup [zrun] bash stages.sh 0", "first.pt second.pt", TORCHRUN, drivers.hangup_in("data"), jobs=2),
    Case("error-in-zrun", "[zrun] python defective.py zrun.watch.errors.sample_hooks _TrackedIndices", "model.pt", LONE,
         warns="failing-sample was disabled", check=checks.said("failing-sample was disabled"), marks=(pytest.mark.disables_hooks,)),
    Case("own-status", "[zrun] python loop.py 3", "model.pt", LONE, status=3),
    Case("failed-make", "[zrun] make release", "refused.pt ledger", status=2, warns="reached no launcher", marks=MAKE),
    Case("ctrl-c-in-loop", "for name in one two; do [zrun] python member.py $name; done 2> ../log", "", LONE_CHILD, drivers.ctrl_c_in("one"),
         status=-signal.SIGINT, check=checks.began_only_the_first_member),
    Case("ctrl-c-in-loop-of-scripts", 'for name in one two; do [zrun] bash -c "python member.py $name; true"; done 2> ../log', "", (), drivers.ctrl_c_in("one"),
         status=-signal.SIGINT, jobs=None, check=checks.began_only_the_first_member),
    Case("descriptors", "echo five > five; [zrun] python descriptors.py /dev/stdin <<< settings 5< five 7> result", "result", LONE_CHILD),
    Case("process-substitution", "[zrun] python descriptors.py <(echo settings) 5< <(echo five) 7>&1", "", (*LONE_CHILD, allowed.SUBSTITUTION)),
]

LAUNCHERS = [
    Case("torchrun", "[zrun] torchrun --nproc-per-node 2 loop.py", "model.pt", TORCHRUN),
    Case("own-print", "[zrun] torchrun --master-port PORT own_print.py", "model.pt"),
    *(
        Case(f"set-up-{kind}", f"OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 [zrun] torchrun --master-port PORT --nproc-per-node 2 set_up.py {kind}", "out/weights-1.pt", marks=FRAMEWORK)
        for kind in ("dataset", "equal")
    ),
    Case("session-with-shared-draws", "[zrun] torchrun --nproc-per-node 2 seeded.py ddp", "weights-0 weights-1", TORCHRUN, check=checks.kept_its_replicas_equal),
    Case("torchrun-with-port", "[zrun] torchrun --master-port PORT member.py one", "one.pt"),
    Case("accelerate", "[zrun] accelerate launch --use_fsdp --num_processes 2 --main_process_port PORT loop.py", "model.pt", marks=FRAMEWORK),
    Case("accelerate-one-process", "[zrun] accelerate launch --mixed_precision bf16 loop.py", "model.pt", LONE_CHILD, marks=FRAMEWORK),
    Case("deepspeed", "[zrun] deepspeed --num_accelerators 2 --master_port PORT loop.py", "model.pt",
         (allowed.LAUNCHER_LINES, allowed.SESSION, allowed.TORCHRUN_VARIABLES), marks=FRAMEWORK),
    Case("deepspeed-under-nohup", "nohup [zrun] deepspeed --num_accelerators 2 --master_port PORT member.py one", "one.pt",
         (allowed.LAUNCHER_LINES, allowed.SESSION, allowed.TORCHRUN_VARIABLES), marks=FRAMEWORK),
    Case("lightning-one-device", "[zrun] python fit.py 1", "experiment-of-the-first/rank-0.pt", LONE, marks=FRAMEWORK),
    Case("lightning", "[zrun] python fit.py 2", "experiment-of-the-first/rank-0.pt experiment-of-the-first/rank-1.pt",
         (*LONE_CHILD, allowed.RENDEZVOUS), unordered=("stderr",), marks=FRAMEWORK),
    Case("fabric", "[zrun] python fabric_loop.py", "experiment-of-the-first/rank-0.pt experiment-of-the-first/rank-1.pt",
         (*LONE_CHILD, allowed.RENDEZVOUS), unordered=("stderr",), marks=FRAMEWORK),
    Case("srun-tasks", "srun -J train -N1 -n2 --gpus-per-task=1 [zrun] python task.py tcp://127.0.0.1:PORT", "model.pt",
         (*LONE_CHILD, allowed.NETWORK), marks=SLURM),
    Case("srun-shell", "srun -J train -N1 -n2 --gpus-per-task=1 [zrun] bash -c 'python task.py tcp://127.0.0.1:PORT; true'", "model.pt",
         (*LONE_CHILD, allowed.NETWORK), marks=SLURM),
    Case("srun-second-start", "srun -J train -N1 -n2 --gpus-per-task=1 [zrun] bash -c 'timeout 900 python task.py tcp://127.0.0.1:PORT; true'", "model.pt",
         (*LONE_CHILD, allowed.TASKS, allowed.NETWORK), marks=SLURM),
]

OWN_RANKS = [
    Case("mp-spawn", "[zrun] python workers.py torch:2", "torch.pt", LONE, check=checks.watched_its_workers),
    Case("spawned-processes", "[zrun] python workers.py spawn:2", "spawn.pt", LONE, check=checks.watched_its_workers),
    Case("forked-groups", "[zrun] python workers.py fork:3 terminate:2 parent:2", "fork.pt terminate.pt parent.pt", LONE, check=checks.watched_its_workers),
    Case("unknown-launcher", "[zrun] python workers.py subprocess:2", "subprocess.pt", LONE, check=checks.watched_its_workers),
]

NCCL = "TORCH_NCCL_ASYNC_ERROR_HANDLING=1"
"""Under Session, this variable has another default."""
SESSION_JOB = "torchrun --nproc-per-node 2 session_job.py"
MADE_ROOM = "zrun has deleted the checkpoint"
SESSIONS = [
    Case("session-tensors", f"{NCCL} [zrun] {SESSION_JOB} best", "model-1.pt state-1", TORCHRUN),
    Case("session-sleeping-engine", f"{NCCL} [zrun] {SESSION_JOB} engine", "model-1.pt", TORCHRUN, drivers.with_engine),
    Case("session-full-disk", f"{NCCL} [zrun --set checkpoint.dir=$SIDE_ROOT/disk/checkpoints] {SESSION_JOB} full-disk", "model-1.pt", TORCHRUN,
         drivers.with_small_disk, check=checks.said(MADE_ROOM), warns=MADE_ROOM, marks=(pytest.mark.system("root"),)),
]

LOGGING = "--log-dir logs --role trainer --tee 0:3,1:1,2:1 --redirects 1:2 --local-ranks-filter 0,1,3 --duplicate-stdout-filters 1,,,UTF"
PREFIX = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE='<${role_name}|${rank}|${local_rank}|$other> '"
LISTED = "--signals-to-handle SIGTERM,SIGINT,SIGUSR1,SIGHUP"
IN_PLACE = [
    Case("in-place", "[torchrun|zrun] --nproc-per-node 2 loop.py > log", "model.pt log", TORCHRUN),
    Case("in-place-restart", in_place("--nproc-per-node 2 --max-restarts 1 surroundings.py --lr '${local_rank}'", "--set standby.paced=false"),
         "atexit-1", (allowed.RENDEZVOUS, allowed.RESTART), drivers.crashed_with_standbys, check=checks.restarted_from_standbys),
    Case("in-place-preloaded", in_place("--nproc-per-node 2 --max-restarts 1 preloaded.py", "--set standby.paced=false"), "weight-1.npy",
         (allowed.RENDEZVOUS, allowed.RESTART, allowed.PRELOADED), drivers.crashed_with_standbys),
    Case("in-place-terminal", in_place("interactive.py"), "interrupted.pt", (allowed.LAUNCHER_LINES, allowed.CTRL_C), drivers.in_dialogue,
         status=1, check=checks.used_the_terminal),
    Case("in-place-logging", f"{PREFIX} {in_place(f'--nproc-per-node 4 {LOGGING} talks.py')}", "logs/*/attempt_0/1/stderr.log",
         check=checks.prefixed_its_lines, unordered=("stdout", "stderr", "file logs/*")),
    Case("in-place-trainer", f"HF_HUB_VERBOSITY=error {in_place('finetune.py')}", "model/model.safetensors", (), drivers.on_terminal_with_progress_bars,
         check=checks.showed_its_progress, random_files=("model/training_args.bin",), marks=FRAMEWORK),
    Case("in-place-slow-exit", in_place("unfinished.py succeed", "--max-restarts 0 --set watchdog.exit=3s"), "log-0.xz weights",
         check=checks.completed_its_files),
    Case("in-place-failure", in_place("unfinished.py fail", "--max-restarts 0 --set watchdog.exit=3s"), "log-0.xz",
         (allowed.LAUNCHER_LINES, allowed.FAILURE), status=1, check=checks.completed_its_files),
    Case("in-place-rescue-save", in_place("cleans_up.py error", "--max-restarts 0"), "rescued.pt", (allowed.LAUNCHER_LINES, allowed.FAILURE), status=1),
    Case("in-place-export-at-ctrl-c", in_place("cleans_up.py ctrl-c"), "rescued.pt", (allowed.LAUNCHER_LINES, allowed.CTRL_C),
         drivers.interrupted_in_training, status=1, check=checks.said("and saved it"), marks=FRAMEWORK),
    *(
        Case(f"in-place-{number.name}", in_place(f"--nproc-per-node 2 {options} interrupted.py"), "saved child-1", (allowed.LAUNCHER_LINES, row),
             drivers.signalled(number), status=1, check=checks.passed_on(number))
        for number, options, row in [
            (signal.SIGINT, "", allowed.CTRL_C), (signal.SIGUSR1, LISTED, allowed.PREEMPTION), (signal.SIGHUP, LISTED, allowed.PREEMPTION),
        ]
    ),
    *(
        Case(f"in-place-wait-for-{what}", in_place(f"--nproc-per-node 2 waits.py {waits}"), "final/.metadata",
             check=checks.said(notice), warns=notice, random_files=("final/.metadata",))
        for what, waits, notice in [("a-lock", "65 0", "zrun restarts the job at"), ("the-last-save", "0 70", "zrun ends it after 600 s")]
    ),
]


def preempted(name, line, members, differences, check=checks.resumed, warns=""):
    """A sweep that gets SIGTERM in its second member, and is given again. The bare sweep is undisturbed."""
    leaves = " ".join(f"model-{member}.pt" for member in range(1, members + 1))
    rows = (allowed.PREEMPTION, *differences)
    return Case(f"sweep-{name}", line, leaves, rows, drivers.preempted_in(2), jobs=None, check=check, warns=warns, marks=FRAMEWORK)


UNSAVED = "its saved state belongs to another training"
"""A member that a process trains again gets no snapshots, while zrun keeps those of the preempted one."""
SWEEPS = [
    preempted("around-zrun", "for value in 1 2; do TEMP=$value [zrun] python student.py --variable TEMP || exit; done", 2, LONE_CHILD),
] + [
    case
    for members, warns in [("all", f"{UNSAVED}|model-1.pt of attempt 1 was never loaded"), ("missing", "")]
    for case in [
        preempted(f"hydra-{members}", f"[zrun] python multirun.py --multirun +members={members} +value=1,2,3", 3, LONE, warns=warns),
        preempted(f"folds-{members}", f"[zrun] python folds.py {members} fold-{{}}", 3, LONE, warns=warns),
        # Nothing that zrun sees tells these folds apart, so it must resume none.
        preempted(f"folds-in-one-folder-{members}", f"[zrun] python folds.py {members} out", 3, LONE, check=None, warns=warns or UNSAVED),
        *(
            preempted(f"{way}-{members}", f"[zrun] bash sweep.sh {way} {members}", 2, (allowed.RENDEZVOUS,))
            for way in ("TEMP", "LORA_RANK", "mktemp", "rewritten", "unnamed")
        ),
    ]
]
# fmt: on

CASES = [*COMMANDS, *LAUNCHERS, *OWN_RANKS, *SESSIONS, *IN_PLACE, *SWEEPS]


def rows_for(case):
    """The rows through which a comparison of this case may pass."""
    of_its_form = [row for row in DIFFERENCES if row.form in (case.form, Form.BOTH)]
    return [row for row in of_its_form if row.always or row in case.differences]


@pytest.fixture
def slurm(tmp_path_factory):
    cluster = Slurm(tmp_path_factory.mktemp("slurm"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", [pytest.param(case, id=case.name, marks=case.marks) for case in CASES])
def test_case(sides, case, request):
    if case.marks == SLURM:
        for side in sides:
            side.job.env["SLURM_CONF"] = request.getfixturevalue("slurm").env["SLURM_CONF"]

    bare, zrun = sides
    line = case.line.replace("PORT", str(free_ports(1)[0]))
    case.drive(bare, line)
    assert bare.process.returncode == case.status, bare.stream("stderr").decode(errors="replace")
    assert [pattern for pattern in case.leaves.split() if not any(bare.folder.glob(pattern))] == []

    case.drive(zrun, line)
    said = (zrun.stream("stderr") + zrun.screen).decode(errors="replace")
    print(said)
    remaining, used = compare(collect(bare, zrun, case.random_files), rows_for(case), case.unordered)
    if remaining:
        pytest.fail(f"bare (-) and behind zrun (+):\n{describe(remaining)}", pytrace=False)
    assert [row.subject for row in case.differences if row not in used] == [], "the case does not show these rows"

    warnings = re.findall(r"zrun: warning: .*", said)
    assert [warning for warning in warnings if not (case.warns and re.search(case.warns, warning))] == []
    assert case.jobs in (None, len(zrun.verdicts()))
    if {allowed.RESTART, allowed.FAILURE}.isdisjoint(case.differences):
        incidents = [incident for verdict in zrun.verdicts() for incident in verdict["incidents"]]
        expects_pause = case.warns and re.search(rf"suspected hang: .*(?:\n  .*)*(?:{case.warns})", said)
        suspected = [one for one in incidents if one["suspicion"] and not one["decision"]] if expects_pause else []
        assert [one for one in incidents if one["class"] != "exit" and one not in suspected] == []
    if case.check:
        case.check(bare, zrun)


def test_every_rule_has_a_case():
    named = {row for case in CASES for row in case.differences}
    assert [row.subject for row in DIFFERENCES if not row.always and row not in named] == []
