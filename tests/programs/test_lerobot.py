"""`lerobot-train` resumes without an option. The truth is the same command without zrun, and a resume by hand.

test_tools.py runs it through a preemption under `accelerate launch`.
"""

from contextlib import ExitStack
from dataclasses import replace

import pytest
from tests.null_gpu import build
from tests.programs.network import loopback_namespace
from tests.programs.tools import HERE, TOOLS, PlannedFault
from tests.programs.trial import BIN, Trial, prepare
from tests.stories.promises import check_promises

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.older_python, pytest.mark.timeout(900)]

SETTINGS = TOOLS["lerobot"].command.partition("lerobot-train")[2].replace("--steps=60", "--steps=30")
TRAIN = f"lerobot-train{SETTINGS}"
SITE = "".join((HERE / "drivers" / name).read_text() for name in ("tool_site.py", "lerobot_faults.py"))
TOOL = replace(TOOLS["lerobot"], options=(), ranks=1, files={"site/sitecustomize.py": SITE})
KILL = PlannedFault("kill", 16, 10)
FINAL = "output/checkpoints/000030/pretrained_model/model.safetensors"
BASE = "../base/output/checkpoints/000010/pretrained_model"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory, program_packages):
    """The folder with the data, a user's environment, and the words that take a command offline."""
    top = tmp_path_factory.mktemp("lerobot")
    packages = [program_packages(TOOL.packages), build.packages(build.NEWEST)]
    with loopback_namespace() as offline:
        yield top, prepare(top, TOOL, packages, offline), offline


@pytest.fixture(scope="module")
def base(inputs):
    """The training without zrun, in the folder `base`."""
    top, env, offline = inputs
    with Trial(top / "base", replace(TOOL, command=TRAIN), env, (), offline) as reference:
        assert reference.run() == 0
    return reference


@pytest.fixture
def trial(inputs):
    """`trial(command, *faults)` prepares a training in a new folder."""
    top, env, offline = inputs
    with ExitStack() as stack:

        def prepare_trial(command, *faults, kill_at="nowhere"):
            folder = top / f"trial-{len(list(top.glob('trial-*')))}"
            tool = replace(TOOL, command=command)
            return stack.enter_context(Trial(folder, tool, env | {"KILL_AT": kill_at}, faults, offline))

        yield prepare_trial


def without_zrun(trial, command):
    reference = trial(command)
    assert reference.run() == 0
    return reference


def resumed_by_hand(trial, earlier, step):
    checkpoint = earlier.job.folder / f"output/checkpoints/{step:06}/pretrained_model"
    command = f"lerobot-train --resume=true --config_path={checkpoint}/train_config.json --output_dir=output"
    return without_zrun(trial, command)


def under_zrun(job, *options, status=0):
    assert job.run(BIN / "zrun", *options) == status
    return job


def final_weights(job):
    return (job.job.folder / FINAL).read_bytes()


def files_of(job):
    paths = (path.relative_to(job.job.folder) for path in job.job.folder.rglob("*") if path.is_file())
    own = (path for path in paths if path.parts[0] not in ("runs", "launch-1.out"))
    return {path: (job.job.folder / path).read_bytes() for path in own}


def steps_resumed_at(job):
    return [job.resumed_at(attempt) for attempt, _ in sorted(job.weights)]


def test_a_healthy_job_writes_the_same_files_and_gets_no_advice(trial, base):
    job = under_zrun(trial(TRAIN))
    ours = files_of(job)
    theirs = files_of(base)
    assert ours.keys() == theirs.keys()
    assert [path for path in ours if ours[path] != theirs[path]] == []
    assert [word for word in ("restart-args", "Session", "zrun: warning") if word in job.console] == []


def test_a_kill_ends_with_the_weights_of_a_resume_by_hand(trial, base):
    job = under_zrun(trial(TRAIN, KILL))
    assert steps_resumed_at(job) == [0, 10]
    assert final_weights(job) == final_weights(resumed_by_hand(trial, base, 10))
    assert "Session" not in job.console


def test_the_module_stays_in_its_default_folder_through_a_kill_and_a_preemption(trial):
    command = f"python -m lerobot.scripts.lerobot_train{SETTINGS}".replace(" --output_dir=output", "")
    job = trial(f"{command} --steps=60", KILL, PlannedFault("preempt", 24, 20))
    under_zrun(job, status=105)
    under_zrun(job)
    _, after_kill, after_preemption = steps_resumed_at(job)
    assert (after_kill, after_preemption >= 20) == (10, True)
    check_promises(job, job.resumed_at)
    (folder,) = job.job.folder.glob("outputs/train/*/*")
    assert (folder / "checkpoints/last").resolve().name == "000060"


@pytest.mark.parametrize(
    "command",
    [
        TRAIN.replace("--policy.type=act", f"--policy.path={BASE}"),
        f"lerobot-train --config_path={BASE}/train_config.json --seed=7",
    ],
    ids=["policy.path", "config_path"],
)
def test_a_starting_point_serves_until_the_first_save(trial, command, base):
    reference = without_zrun(trial, command)
    job = under_zrun(trial(command, KILL, kill_at="Checkpoint policy after step 10"))
    assert steps_resumed_at(job) == [0, 0, 10]
    assert job.weights[2, 0].items() <= reference.weights[1, 0].items()
    assert final_weights(job) == final_weights(resumed_by_hand(trial, reference, 10))


def test_the_users_own_resume_does_not_go_back_to_its_checkpoint(trial, base):
    command = f"lerobot-train --resume=true --config_path={BASE}/train_config.json --output_dir=output"
    job = under_zrun(trial(command, KILL))  # its steps are counted from the checkpoint's
    assert steps_resumed_at(job) == [0, 10]
    assert final_weights(job) == final_weights(resumed_by_hand(trial, job, 20))


@pytest.mark.parametrize(
    ("kill_at", "resumed_at"),
    [
        ("000010/pretrained_model/train_config.json", [0, 0]),
        ("000010/training_state/optimizer_param_groups.json", [0, 0]),
        ("000020/training_state/optimizer_param_groups.json", [0, 10]),
        ("End of training", [0]),
    ],
    ids=["first save's start", "first save's end", "second save's end", "after the last save"],
)
def test_a_kill_in_or_after_a_save(trial, kill_at, resumed_at):
    job = under_zrun(trial(TRAIN, kill_at=kill_at))
    assert len(job.job.verdict["attempts"]) > 1
    assert steps_resumed_at(job) == resumed_at
    checkpoints = job.job.folder / "output/checkpoints"
    assert sorted(path.name for path in checkpoints.iterdir()) == ["000010", "000020", "000030", "last"]
    assert len(list(checkpoints.glob("0*/training_state/optimizer_param_groups.json"))) == 3


def test_the_users_restart_args_win(trial):
    arguments = "--restart-args=--resume=true --config_path={dir}/pretrained_model/train_config.json --steps=20"
    job = under_zrun(trial(TRAIN, KILL), arguments)
    assert list(job.weights[2, 0]) == list(range(11, 21))


@pytest.mark.parametrize("option", ["--set=checkpoint.resume=never", "--observe"])
def test_with_the_resume_off_lerobot_refuses_its_folder_and_the_checkpoint_stays(trial, option):
    job = under_zrun(trial(TRAIN, kill_at="Checkpoint policy after step 20"), option, status=100)
    assert steps_resumed_at(job) == [0]
    assert (job.job.folder / "output/checkpoints/last/training_state/optimizer_state.safetensors").exists()
