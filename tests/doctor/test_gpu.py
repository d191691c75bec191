"""How `zrun doctor --gpu` judges its runs. tests/null_gpu runs them."""

import json
import os
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from zrun.agent.launch.torchrun import find_rank_packages
from zrun.cli.main import main
from zrun.doctor.gpu import check_gpus
from zrun.doctor.gpu_runs import GpuRuns, Outcome

GIB = 1 << 30
PINNED = {"bytes": 2 * GIB, "seconds": 0.5, "pinned": True, "child_bytes": 0}


def trained(weights="w", step_s=0.02, contexts=(), overlapped=3):
    seen = {"weights": weights, "step_s": step_s, "overlapped": overlapped}
    ranks = [seen | {"contexts": [rank, *contexts]} for rank in (0, 1)]
    return Outcome(ranks=ranks, pinning=PINNED)


def recovered(faults=("crash", "hang"), blamed=1, **more):
    incidents = [
        {"attempt": number, "suspicion": False, "class": fault, "ranks": [blamed], "headline": f"rank {blamed}"}
        for number, fault in enumerate(faults, 1)
    ]
    attempts = [{"attempt": one["attempt"] + 1, "resumed_from": {"tier": "memory", "step": 60}} for one in incidents]
    return replace(trained(**more), verdict={"incidents": incidents, "attempts": attempts})


@pytest.fixture
def check(tmp_path):
    """Judges prepared outcomes, of which the last in each list repeats. Returns the results that are not ok."""

    def spec_with(*overrides):
        return GpuRuns(tmp_path, find_rank_packages()["worker"], None, overrides).spec

    def judge(*overrides, gpus=2, torchrun=(), plain=(), session=None, exit_s=0.5):
        def take(outcomes):
            return outcomes.pop(0) if len(outcomes) > 1 else outcomes[0]

        references, plains = list(torchrun or [trained()]), list(plain or [trained()])

        class Runs:
            spec = spec_with(*overrides)

            def node_check(self, _gpus):
                return Outcome()

            def time_kill(self, _pinned_bytes):
                return Outcome(pinning={"unpinned_exit_s": 0.3, "exit_s": exit_s})

            def under_torchrun(self, _ranks):
                return take(references)

            def under_zrun(self, _ranks, mode, faults=()):
                judge.runs.append((mode, *faults))
                return (session or recovered()) if mode == "session" else take(plains)

        judge.runs = []
        found = [one for one in check_gpus(Runs(), gpus) if one.weight != "ok"]
        for one in found:  # every setting that is named exists
            spec_with(*re.findall(r"--set ([\w.]+=[\w-]+)", one.way_out))
        return {one.subject: (one.weight, one.way_out) for one in found}

    return judge


def test_a_healthy_machine_takes_two_runs_under_zrun(check):
    assert check() == {}
    assert check.runs == [("pin",), ("session", "kill", "hang")]


@pytest.mark.parametrize(
    ("outcomes", "subject", "weight", "setting"),
    [
        ({"plain": [trained("other")]}, "weights", "problem", "disable_hooks=gpu"),
        ({"plain": [Outcome("CUDA error")]}, "weights", "problem", "disable_hooks=gpu"),
        ({"plain": [trained(step_s=0.022)]}, "step-time", "warning", "disable_hooks=gpu"),
        ({"session": recovered(contexts=[0])}, "contexts", "problem", "disable_hooks=gpu"),
        ({"plain": [replace(trained(), pinning={})]}, "pinning", "problem", "disable_hooks=pinning"),
        ({"plain": [replace(trained(), pinning=PINNED | {"child_bytes": 2 * GIB})]}, "pinning", "problem", "=pinning"),
        ({"plain": [replace(trained(), pinning=PINNED | {"seconds": 9})]}, "pinning", "warning", "=pinning"),
        ({"exit_s": 1.0}, "exit", "warning", "=pinning"),
        ({"session": recovered(["crash"])}, "hang", "problem", "on_hang=notify"),
        ({"session": recovered(["oom", "hang"])}, "kill", "problem", "standby.enabled=false"),
        ({"session": replace(recovered(), ranks=())}, "hang", "problem", "communicator-abort"),
        ({"session": recovered(weights="other")}, "resume", "problem", "memory_every=off"),
        ({"session": recovered(overlapped=0)}, "overlap", "warning", "memory_overlap=false"),
        ({"torchrun": [Outcome("NCCL error")]}, "torchrun", "problem", "fails without zrun"),
    ],
)
def test_each_failure_names_its_way_out(check, outcomes, subject, weight, setting):
    [(found, (severity, way_out))] = check(**outcomes).items()
    assert (found, severity) == (subject, weight)
    assert setting in way_out


def test_with_one_gpu_it_says_what_it_could_not_try(check):
    assert check(gpus=1, session=recovered(blamed=0)) == {"peers": ("note", "")}


def test_blaming_the_wrong_rank_is_a_problem(check):
    assert check(session=recovered(blamed=0)).keys() == {"kill", "hang"}


def test_zrun_is_not_blamed_for_chance_or_for_what_also_happens_under_torchrun(check):
    assert check(plain=[trained(step_s=0.03), trained()]) == {}
    assert check(torchrun=[trained(contexts=[0])], plain=[trained(contexts=[0])]) == {}
    [(subject, (weight, way_out))] = check(torchrun=[trained("one"), trained("two")]).items()
    assert (subject, weight, "without zrun" in way_out) == ("weights", "warning", True)


def test_what_is_switched_off_is_not_tried(check):
    assert check("disable_hooks=gpu") == dict.fromkeys(("pinning", "hang", "overlap"), ("note", ""))
    assert check.runs == [("plain",), ("session", "kill")]


@pytest.mark.parametrize(
    "arguments", [["--set", "a=b"], ["--gpu", "--nodes"], ["--gpu", "--set", "disable_hooks=gpus"]]
)
def test_wrong_usage_is_refused_before_anything_runs(arguments):
    assert main(["doctor", *arguments]) == 2


@pytest.mark.long
def test_without_a_gpu_it_says_so_and_leaves_nothing(tmp_path):
    command = [sys.executable, "-m", "zrun.cli.main", "doctor", "--gpu", "--json"]
    env = os.environ | {"TMPDIR": str(tmp_path), "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "finds no GPU" in json.loads(done.stdout)["findings"][-1]["text"]
    assert not list(tmp_path.glob("zrun-doctor-*"))


@pytest.mark.long
def test_with_real_arithmetic_the_script_learns_and_resumes_to_torchruns_weights(tmp_path):
    """Three ranks on the CPU, because from there on the order of the sums matters."""
    runs = GpuRuns(
        tmp_path, find_rank_packages()["worker"], None, ["standby.enabled=false", "env.CUDA_VISIBLE_DEVICES=none"]
    )
    reference, alone, session = runs.under_torchrun(3), runs.under_torchrun(1), runs.under_zrun(3, "session", ["kill"])
    assert len(session.verdict["attempts"]) == 2, session.error
    assert {rank["weights"] for rank in session.ranks} == {reference.ranks[0]["weights"]} != {alone.ranks[0]["weights"]}


def test_the_names_of_the_gpus_are_read_from_the_script(tmp_path):
    script = tmp_path / "worker" / "gpu_check.py"
    script.parent.mkdir()
    script.write_text("import pathlib, sys\npathlib.Path(sys.argv[2], 'gpus.json').write_text('[\"H100\"]')")
    assert GpuRuns(tmp_path, script.parent, None, ()).find_gpus() == (["H100"], "")
