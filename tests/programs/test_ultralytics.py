"""Ultralytics by its own command and from a script, with `zrun` in front and no option.

The truth is the library's own resume by hand, and the epochs that drivers/yolo_site.py logs.
"""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from tests.e2e.conftest import Job
from tests.null_gpu import build
from tests.programs.tools import HERE
from tests.programs.trial import BIN, PREEMPTED, WITHIN_S, prepare

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.older_python, pytest.mark.timeout(1800)]

ZRUN = BIN / "zrun"
SETTINGS = {
    "data": "../boxes.yaml",
    "epochs": 4,
    "imgsz": 32,
    "batch": 4,
    "nbs": 4,
    "workers": 1,
    "plots": False,
    "amp": False,  # its check downloads a model
}
ONE = {"device": "cpu"}
TWO = {"device": "0,1"}
DEVICES = pytest.mark.parametrize("devices", [ONE, TWO], ids=["one device", "two devices"])
DIGEST = """
import hashlib, sys, torch
weights = torch.load(sys.argv[1], weights_only=False, map_location="cpu")["model"].state_dict()
print(hashlib.sha256(b"".join(value.numpy().tobytes() for value in weights.values())).hexdigest())
"""


def command(**settings):
    return ["yolo", "train", "model=../tiny.pt", *(f"{name}={value}" for name, value in (SETTINGS | settings).items())]


@dataclass
class Folder:
    """A user's working directory."""

    job: Job

    def run(self, *words, faults=()):
        job = self.job
        (job.folder / "faults.json").write_text(json.dumps(faults))
        with (job.folder / f"launch-{len(job.launches) + 1}.out").open("w") as out:
            options = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "start_new_session": True}
            job.launches.append(subprocess.Popen([*job.inside, *words], cwd=job.folder, env=job.env, **options))
        (job.folder / "command.pid").write_text(str(job.launches[-1].pid))
        status = job.launches[-1].wait(WITHIN_S)
        print(job.output())
        assert json.loads((job.folder / "faults.json").read_text()) == [], "a fault did not happen"
        return status

    def write_script(self, *lines):
        head = ["from ultralytics import YOLO", f"SETTINGS = {SETTINGS}"]
        (self.job.folder / "train.py").write_text("\n".join([*head, *lines, ""]))
        return ["python", "train.py"]

    @property
    def results(self):
        return self.job.folder / "runs/detect"

    @property
    def files(self):
        return sorted(str(path.relative_to(self.results)) for path in self.results.rglob("*"))

    @property
    def epochs(self):
        return ", ".join((self.job.folder / "epochs.log").read_text().splitlines())

    @property
    def console(self):
        return "\n".join(self.job.output(number + 1) for number in range(len(self.job.launches)))

    @property
    def verdict(self):
        (file,) = self.job.folder.glob("runs/*/verdict.json")
        return json.loads(file.read_text())

    @property
    def risks(self):
        return [risk["code"] for risk in self.verdict["resume_risks"]]

    def digest(self, checkpoint):
        words = [*self.job.inside, sys.executable, "-c", DIGEST, self.results / checkpoint]
        return subprocess.run(words, env=self.job.env, capture_output=True, check=True).stdout

    def losses(self):
        """The rows of results.csv, without their times."""
        rows = [line.split(",") for line in (self.results / "train/results.csv").read_text().splitlines()]
        return [[epoch, *values] for epoch, _, *values in rows]


@pytest.fixture
def new_folder(tmp_path, program_packages, offline):
    gpus = build.computing_variables()  # torchvision does not load in a CPU build of torch either
    quiet = {"YOLO_OFFLINE": "1", "YOLO_AUTOINSTALL": "0", "YOLO_CONFIG_DIR": "{top}", "NULL_GPU_DIR": "{top}"}
    tool = SimpleNamespace(files={}, env=quiet, inputs="boxes.py")
    env = prepare(tmp_path, tool, [program_packages("ultralytics"), build.packages(build.NEWEST)], offline)
    (tmp_path / "site/sitecustomize.py").write_text((HERE / "drivers/yolo_site.py").read_text())
    # Under pytest, the library would write into its own package.
    env = {name: value for name, value in env.items() if not name.startswith("PYTEST_")}
    jobs = []

    def create(name, devices=ONE):
        (tmp_path / name).mkdir()
        on_gpus = gpus | {"PYTHONPATH": os.pathsep.join([env["PYTHONPATH"], gpus["PYTHONPATH"]])}
        jobs.append(Job(tmp_path / name, env | (on_gpus if devices is TWO else {}), inside=offline))
        return Folder(jobs[-1])

    yield create
    for job in jobs:
        job.end()


@DEVICES
@pytest.mark.parametrize("form", ["command", "script with exist_ok"])
def test_a_fine_tuning_resumes_as_by_hand(new_folder, form, devices):
    bare = new_folder("bare", devices)
    by_hand = ["yolo", "train", "resume", "model=runs/detect/train/weights/last.pt"]
    assert bare.run(*command(**devices, exist_ok=form != "command"), faults=[("kill", "train 2")]) != 0
    assert bare.run(*by_hand, faults=[("kill", "train 4")]) != 0
    assert bare.run(*by_hand) == 0

    folder = new_folder("job", devices)
    words = command(**devices)
    if form != "command":
        words = folder.write_script(
            'model = YOLO("../tiny.pt")',
            f"model.train(**SETTINGS, **{devices}, exist_ok=True)",
            'print("trained", model.overrides["model"])',
        )
    assert folder.run(ZRUN, *words, faults=[("kill", "train 2"), ("preempt", "train 4")]) == PREEMPTED
    assert folder.run(ZRUN, *words) == 0

    assert folder.epochs == bare.epochs == "train 1, train 2, train 2, train 3, train 4, train 4"
    assert folder.files == bare.files
    assert folder.losses() == bare.losses()
    assert folder.digest("train/weights/last.pt") == bare.digest("train/weights/last.pt")
    assert [attempt["resumed_step"] for attempt in folder.verdict["attempts"]][1:] == [4, 12]
    assert folder.risks == ["inexact-resume"]
    assert list(folder.job.folder.glob("runs/*/preserved/*")) == []
    assert form == "command" or f"trained {folder.results}/train/weights/best.pt" in folder.console


@DEVICES
def test_a_healthy_job_writes_the_same_files_and_gets_no_advice(new_folder, devices):
    bare = new_folder("bare", devices)
    assert bare.run(*command(**devices)) == 0
    folder = new_folder("job", devices)
    assert folder.run(ZRUN, *command(**devices)) == 0

    assert folder.files == bare.files
    assert folder.digest("train/weights/best.pt") == bare.digest("train/weights/best.pt")
    for advice in ("Session", "restart-args", "start over", "zrun: warning"):
        assert advice not in folder.console


def test_on_the_oldest_release_a_training_keeps_its_folder_and_resumes(new_folder, program_packages):
    folder = new_folder("job")
    folder.job.env["PYTHONPATH"] = f"{program_packages('ultralytics_oldest')}{os.pathsep}{folder.job.env['PYTHONPATH']}"
    words = command(**ONE, epochs=2, model="yolo26n.yaml", imgsz=64)  # that release needs more levels than tiny.pt has
    assert folder.run(ZRUN, *words, faults=[("kill", "train 2")]) == 0
    assert "Ultralytics 8.4.0 " in folder.console
    assert folder.epochs == "train 1, train 2, train 2"
    assert [path.name for path in folder.results.iterdir()] == ["train"]


def two_stages(folder, devices):
    return folder.write_script(
        'model = YOLO("../tiny.pt")',
        f'model.train(**SETTINGS | {{"epochs": 2}}, **{devices}, name="first")',
        f'model.train(**SETTINGS | {{"epochs": 3}}, **{devices}, name="second")',
    )


def test_the_second_stage_resumes_in_its_folder_after_the_first_has_run_again(new_folder):
    folder = new_folder("job")
    assert folder.run(ZRUN, *two_stages(folder, ONE), faults=[("kill", "second 2")]) == 0
    assert folder.epochs == "first 1, first 2, second 1, second 2, first-2 1, first-2 2, second 2, second 3"
    assert f"The one in {folder.results / 'second'} resumes when the script reaches it" in folder.console
    assert list(folder.job.folder.glob("runs/*/preserved/**/*.pt")) == []


def test_on_two_devices_the_finished_first_stage_is_skipped(new_folder):
    folder = new_folder("job", TWO)
    words = two_stages(folder, TWO)
    assert folder.run(ZRUN, *words, faults=[("preempt", "second 2")]) == PREEMPTED
    assert folder.run(ZRUN, *words) == 0
    assert folder.epochs == "first 1, first 2, second 1, second 2, second 2, second 3"
    assert sorted(path.name for path in folder.results.iterdir()) == ["first", "second"]


def test_a_finished_stage_whose_folder_zrun_does_not_know_runs_again(new_folder):
    folder = new_folder("job", TWO)
    words = folder.write_script(
        "from ultralytics.models.yolo.detect import DetectionTrainer",
        "class OwnTrainer(DetectionTrainer):",
        "    def setup_model(self): pass",
        'for name, epochs in (("first", 1), ("second", 2)):',
        f'    YOLO("../tiny.pt").train(OwnTrainer, **SETTINGS | {{"epochs": epochs}}, **{TWO}, name=name)',
    )
    assert folder.run(ZRUN, *words, faults=[("preempt", "second 2")]) == PREEMPTED
    assert folder.run(ZRUN, *words) == 0
    assert folder.epochs == "first 1, second 1, second 2, first-2 1, second-2 1, second-2 2"


def test_an_equal_second_training_does_not_continue_the_first(new_folder):
    folder = new_folder("job")
    words = folder.write_script(
        "for _ in range(2):", f'    YOLO("../tiny.pt").train(**SETTINGS | {{"epochs": 2}}, **{ONE})'
    )
    assert folder.run(ZRUN, *words, faults=[("kill", "train 2")]) == 0
    assert folder.epochs == "train 1, train 2, train 2, train-2 1, train-2 2"


def test_a_fold_does_not_continue_an_equal_one_after_a_finished_fold_is_skipped(new_folder):
    folder = new_folder("job")
    words = folder.write_script(
        "from pathlib import Path",
        "for done in (Path(f'done-{fold}') for fold in range(3) if not Path(f'done-{fold}').exists()):",
        f'    YOLO("../tiny.pt").train(**SETTINGS | {{"epochs": 2}}, **{ONE})',
        "    done.touch()",
    )
    assert folder.run(ZRUN, *words, faults=[("kill", "train-2 2")]) == 0
    assert folder.epochs == "train 1, train 2, train-2 1, train-2 2, train-3 1, train-3 2, train-4 1, train-4 2"
    assert "several equal calls" in folder.console


def test_a_model_that_the_script_has_changed_stays_changed(new_folder):
    folder = new_folder("job")
    words = folder.write_script(
        "import torch",
        "from ultralytics.models.yolo.detect import DetectionTrainer",
        f'trainer = DetectionTrainer(overrides=SETTINGS | {ONE} | {{"model": "../tiny.yaml"}})',
        'trainer.model = trainer.get_model("../tiny.yaml")',
        "trainer.model.model[0].act = torch.nn.Tanh()",
        "trainer.train()",
        'print("activation:", torch.load(trainer.last, weights_only=False)["model"].model[0].act)',
    )
    assert folder.run(ZRUN, *words, faults=[("kill", "train 3")]) == 0
    assert folder.epochs == "train 1, train 2, train 3, train 3, train 4"
    assert "activation: Tanh()" in folder.console


def test_an_earlier_jobs_checkpoint_in_the_folder_is_not_resumed(new_folder):
    folder = new_folder("job")
    assert folder.run(*command(**ONE, lr0=0.5), faults=[("kill", "train 3")]) != 0
    assert folder.run(ZRUN, *command(**ONE, exist_ok=True), faults=[("kill", "train 1")]) == 0
    assert folder.epochs == "train 1, train 2, train 3, train 1, train 1, train 2, train 3, train 4"


@DEVICES
def test_a_fault_in_the_final_validation_leaves_the_finished_weights(new_folder, devices):
    words = command(**devices, epochs=2, exist_ok=True)
    bare = new_folder("bare", devices)
    assert bare.run(*words, faults=[("kill", "final validation")]) != 0
    folder = new_folder("job", devices)
    assert folder.run(ZRUN, *words, faults=[("kill", "final validation")]) != 0

    assert folder.epochs == "train 1, train 2"
    assert folder.losses() == bare.losses()
    assert folder.digest("train/weights/best.pt") == bare.digest("train/weights/best.pt")
    assert f"yolo val model={folder.results}/train/weights/best.pt" in folder.console


def test_a_checkpoint_that_is_cut_off_is_not_passed_and_the_best_one_is_kept(new_folder):
    folder = new_folder("job")
    assert folder.run(ZRUN, *command(**ONE, epochs=3, exist_ok=True), faults=[("kill", "train save 2")]) == 0
    assert folder.epochs == "train 1, train 2, train 1, train 2, train 3"
    assert "the fault has cut off" in folder.console
    assert "os.replace" not in folder.console

    (best,) = folder.job.folder.glob("runs/*/preserved/**/best.pt")
    assert folder.run("yolo", "train", "resume", f"model={best}") == 0
    assert folder.epochs.endswith("train 3, train 2, train 3")


@pytest.mark.parametrize("setting", ["checkpoint.resume=never", "disable_hooks=ultralytics"])
def test_the_resume_can_be_turned_off(new_folder, setting):
    folder = new_folder("job")
    assert folder.run(ZRUN, "--set", setting, *command(**ONE, epochs=2), faults=[("kill", "train 2")]) == 0
    assert folder.epochs == "train 1, train 2, train-2 1, train-2 2"


def test_the_users_restart_arguments_win(new_folder):
    folder = new_folder("job")
    option = "--restart-args=resume=runs/detect/train/weights/epoch0.pt"
    assert folder.run(ZRUN, option, *command(**ONE, save_period=1), faults=[("kill", "train 4")]) == 0
    assert folder.epochs == "train 1, train 2, train 3, train 4, train 2, train 3, train 4"
    assert "weights-differ" not in folder.risks


def test_a_shell_scripts_launch_resumes_without_arguments_that_cannot_reach_it(new_folder):
    folder = new_folder("job", TWO)
    (folder.job.folder / "train.sh").write_text(" ".join(command(**TWO, epochs=3)))
    words = [ZRUN, "--restart-args=resume={checkpoint}", "bash", "train.sh"]
    assert folder.run(*words, faults=[("preempt", "train 2")]) == PREEMPTED
    assert folder.run(*words) == 0
    assert folder.epochs == "train 1, train 2, train 2, train 3"
    assert "restart.args cannot reach this launch" in folder.console
    assert "restarting with" not in folder.console
