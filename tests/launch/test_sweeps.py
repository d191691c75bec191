"""No member of a preempted sweep takes another's run, whether the members are commands or launches below one."""

import json
import os
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from tests.launch.sweeps import Project

CARRIERS = ("argument", "TEMP", "LORA_RANK", "FROM_SCRATCH", "mktemp", "mktemp-d", "rewritten", "folder", "unnamed")
"""How a member receives its settings. `unnamed` is a settings file that is on no command line."""


@dataclass(frozen=True)
class Sweep:
    carrier: str
    members: int
    preempted: int
    is_between: bool
    """It is preempted after that member, and not in it."""
    skips: str
    noise: frozenset
    as_launches: bool
    is_requeued: bool

    def prepare(self, project, member, allocation):
        """Do what the sweep's script does for one member. Return its arguments, its variables and what it reads."""
        port = 20000 + 100 * allocation + member
        arguments = ["--master_port", port] if "port" in self.noise else []
        variables = {}
        reads = []
        if "time" in self.noise:
            arguments += ["--log", time.strftime("logs/%Y%m%d-%H%M%S", time.localtime(time.time() - 9 + allocation))]
        if "cache" in self.noise:
            variables["WORK"] = tempfile.mkdtemp(dir=project.temporary)
        text = json.dumps(
            {"seed": member} | ({"port": port} if "port" in self.noise and "mktemp" in self.carrier else {})
        )
        if self.carrier == "argument":
            arguments += ["--seed", member]
        elif self.carrier == "folder":
            (folder := project.workdir / f"out{member}").mkdir(exist_ok=True)
            variables["OUT"] = str(folder)
        elif self.carrier.isupper():
            variables[self.carrier] = str(member)
        elif self.carrier == "mktemp-d":
            (config := Path(tempfile.mkdtemp(dir=project.temporary), "config.json")).write_text(text)
            arguments.append(config.parent)
        else:
            config = project.workdir / "config.json"
            if self.carrier == "mktemp":
                handle, name = tempfile.mkstemp(dir=project.temporary)
                os.close(handle)
                config = Path(name)
            config.write_text(text)
            reads.append(config)
            arguments += [] if self.carrier == "unnamed" else [config]
        return arguments, variables, reads

    def slurm(self, allocation):
        return {"SLURM_JOB_ID": "4711", "SLURM_RESTART_COUNT": str(allocation)} if self.is_requeued else {}


sweeps = st.builds(
    Sweep,
    carrier=st.sampled_from(CARRIERS),
    members=st.integers(2, 4),
    preempted=st.integers(0, 3),
    is_between=st.booleans(),
    skips=st.sampled_from(["nothing", "finished", "begun"]),
    noise=st.frozensets(st.sampled_from(["port", "time", "cache"])),
    as_launches=st.booleans(),
    is_requeued=st.booleans(),
)


@settings(max_examples=150, deadline=None, derandomize=True, database=None, suppress_health_check=list(HealthCheck))
@given(sweep=sweeps)
@pytest.mark.long
def test_each_member_gets_its_own_run_and_no_work_is_lost(sweep):
    assume(sweep.preempted < sweep.members)
    # A requeue resumes its only run despite an edit, and cannot tell that from the next member's settings.
    is_edit = sweep.carrier == "unnamed" or (sweep.carrier == "rewritten" and not sweep.as_launches)
    assume(not (sweep.is_requeued and is_edit and sweep.skips == "begun" and not sweep.is_between))
    with tempfile.TemporaryDirectory() as top:
        project = Project(Path(top), sweep.as_launches)
        (project.workdir / "train.py").write_text(f"reads {sweep.carrier} and OUT")
        os.utime(project.workdir / "train.py", (1, 1))
        project.begin(variables=sweep.slurm(0))
        for member in range(sweep.preempted + 1):
            arguments, variables, reads = sweep.prepare(project, member, 0)
            state = "PREEMPTED" if member == sweep.preempted and not sweep.is_between else "SUCCEEDED"
            assert project.train(member, arguments, variables, state=state, reads=reads).how == "new"
        project.end(105)

        finished = sweep.preempted + sweep.is_between
        first = {"nothing": 0, "finished": finished, "begun": sweep.preempted + 1}[sweep.skips]
        project.begin(variables=sweep.slurm(1))
        for member in range(first, sweep.members):
            arguments, variables, reads = sweep.prepare(project, member, 1)
            outcome = project.train(member, arguments, variables, reads=reads)
            assert outcome.owner == member, project.messages
            has_moved = sweep.noise & {"time", "cache"} or sweep.carrier == "mktemp-d"
            if member < finished:
                expected = "passed" if sweep.as_launches and not has_moved else "new"
            else:
                expected = "resumed" if member == sweep.preempted else "new"
            assert outcome.how == expected, project.messages


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def preempt_second(project, arguments=lambda member: [], **options):
    project.begin(**options)
    first = project.train(0, arguments(0))
    second = project.train(1, arguments(1), state="PREEMPTED")
    project.end(105)
    return first, second


@pytest.mark.parametrize("variables", [{}, {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}])
@pytest.mark.parametrize("options", [{}, {"resume": ""}, {"name": "x"}])
def test_launches_that_only_their_position_tells_apart_run_again(project, variables, options):
    _, second = preempt_second(project, variables={"SLURM_JOB_ID": "7"} if variables else {}, **options)
    project.begin(variables=variables, **options)
    assert project.train(1).how == "new"
    assert f"several times; starting over (--resume={second.job} would continue it)" in project.messages[-1]


def test_a_named_run_goes_to_the_launch_that_it_fits_best(project):
    def arguments(day):
        return lambda member: ["--seed", member, "--out", f"out-{day}"]

    _, second = preempt_second(project, arguments("monday"))
    project.begin(resume=second.job)
    assert [project.train(member, arguments("friday")(member)).how for member in (0, 1, 2)] == ["new", "resumed", "new"]

    _, twin = preempt_second(project)
    project.begin(resume=twin.job)
    assert [project.train(member).how for member in (0, 1)] == ["new", "resumed"]


def test_a_launch_with_other_arguments_names_the_option_that_would_resume(project):
    project.begin()
    first = project.train(0, ["--lr", 1], state="PREEMPTED")
    project.begin()
    assert project.train(0, ["--lr", 2], state="PREEMPTED").how == "new"
    assert f"other arguments; starting over (--resume={first.job} would continue it)" in project.messages[-1]


@pytest.mark.parametrize("options", [{}, {"name": "x"}])
def test_a_launch_keeps_its_name_and_its_checkpoints_when_a_member_is_skipped(tmp_path, options):
    project = Project(tmp_path, checkpoint_dir=str(tmp_path / "volume"))
    first, second = preempt_second(project, lambda member: ["--seed", member], **options)
    project.begin(**options)
    resumed = project.train(1, ["--seed", 1])
    assert (resumed.job, resumed.spec.name) == (second.job, second.spec.name)
    assert resumed.spec.checkpoint.dir == second.spec.checkpoint.dir
    third = project.train(2, ["--seed", 2])
    assert third.spec.checkpoint.dir not in {first.spec.checkpoint.dir, second.spec.checkpoint.dir}


def test_a_name_stands_for_a_commands_only_launch_despite_other_arguments(project):
    project.begin(name="x")
    first = project.train(0, ["--lr", 1], state="PREEMPTED")
    project.begin(name="x")
    assert project.train(0, ["--lr", 2]).job == first.job


def test_a_launch_whose_result_was_overwritten_runs_again(project):
    project.begin()
    first = project.train(0, ["--seed", 0], saves="model.pt")
    os.utime(project.runs / first.job / "verdict.json", (1, 1))
    project.train(1, ["--seed", 1], saves="model.pt")
    project.end(105)
    project.begin()
    assert project.train(0, ["--seed", 0], saves="model.pt").how == "new"
    assert "model.pt has been written since" in project.messages[0]


@pytest.mark.system("root")
def test_another_users_run_stands_for_no_launch(project):
    first, _ = preempt_second(project, lambda member: ["--seed", member])
    os.chown(project.runs / first.job, 65534, 65534)
    project.begin()
    assert project.train(0, ["--seed", 0]).how == "new"
    assert "belongs to another user" in project.messages[0]


def test_a_finished_command_runs_all_its_launches_again(project):
    for _ in range(2):
        project.begin()
        assert project.train(0).how == "new"
        project.end(0)


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("by_id", [False, True])
def test_the_surplus_jobs_of_a_chain_train_nothing(project, by_id, is_edited):
    def submit(resume):
        project.begin(resume=resume)
        outcome = project.train(0, variables={"WORK": tempfile.mkdtemp(dir=project.temporary)})
        project.end(0)
        return outcome

    first = submit("")
    if is_edited:
        (project.workdir / "train.py").write_text("edited")
    for _ in range(2):
        assert submit(first.job if by_id else "").how == "passed"
        assert f"{first.job} has SUCCEEDED" in project.messages[0]
        assert ("train.py was edited" in project.messages[1]) == is_edited


def test_resume_repeats_a_stage_that_is_older_than_the_stage_before_it(project):
    project.begin(resume="")
    project.train(0, ["--lr", 1])
    evaluation = project.train(1, ["--evaluate"])
    project.end(0)
    os.utime(project.runs / evaluation.job / "verdict.json", (0, 0))

    project.begin(resume="")
    assert project.train(2, ["--lr", 2]).how == "new"
    project.end(105)

    project.begin(resume="")
    assert project.train(2, ["--lr", 2]).how == "passed"
    assert project.train(1, ["--evaluate"]).how == "new"
    assert "an earlier launch has run again" in "".join(project.messages)


def test_a_launcher_as_the_command_may_get_another_port_and_id(project):
    project.begin(["torchrun", "--rdzv-id", "123", "train.py"])
    first = project.train(0, state="PREEMPTED")
    project.begin(["torchrun", "--rdzv-id", "456", "train.py"])
    assert project.train(0).job == first.job
    project.begin(["bash", "train.sh", "fold1"])
    project.train(1, state="PREEMPTED")
    project.begin(["bash", "train.sh", "fold2"])
    assert project.train(2).how == "new"


@pytest.mark.parametrize("as_launches", [True, False])
@pytest.mark.parametrize(("name", "expected"), [("WANDB_RUN_ID", "resumed"), ("SEED", "new")])
def test_a_requeue_resumes_despite_a_variable_that_the_code_does_not_mention(tmp_path, as_launches, name, expected):
    project = Project(tmp_path, as_launches)
    (project.workdir / "train.py").write_text("os.environ['SEED']")
    project.begin(variables={"SLURM_JOB_ID": "7"})
    project.train(0, ["--out", "out-20200101"], {name: "a"}, state="PREEMPTED")
    project.begin(variables={"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"})
    assert project.train(0, ["--out", time.strftime("out-%Y%m%d")], {name: "b"}).how == expected


@pytest.mark.parametrize(
    ("change", "how", "said"),
    [
        (lambda table: None, "passed", ""),
        (lambda table: table.write_text("member\n"), "new", "this command has overwritten"),
        (Path.unlink, "passed", "results.csv no longer holds what that launch wrote"),
    ],
)
def test_a_launch_is_not_passed_over_in_silence_if_its_row_of_results_is_lost(project, change, how, said):
    project.begin()
    (table := project.workdir / "results.csv").write_text("member\n")
    for member, state in enumerate(["SUCCEEDED", "SUCCEEDED", "PREEMPTED"]):
        project.train(member, ["--seed", member], state=state, row_in=table)
    project.end(105)
    project.begin()
    change(table)
    assert project.train(0, ["--seed", 0], row_in=table).how == how
    remarks = [message for message in project.messages if "results.csv" in message]
    assert [said in remark for remark in remarks] == ([True] if said else [])


def test_a_new_run_names_the_file_whose_content_differs(project):
    for content in "12":
        project.begin()
        (project.workdir / "grid.csv").write_text(content)
        project.train(0, ["--grid", "grid.csv"], state="PREEMPTED")
        project.end(105)
    assert "was started with another content of grid.csv; starting over" in project.messages[-1]
