"""zrun in a user's own batch script, in containers, and when Slurm or a fault takes nodes away."""

import json
import shlex
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import ZRUN
from tests.support.clusters.slurm_jobs import memory_of_a_lost_node, slurm_id

from zrun.render.slurm import render
from zrun.render.slurm_agents import AGENTS
from zrun.render.target import RenderRequest
from zrun.spec.job import JobSpec, Resources, Slurm

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
GATED = Path(__file__).with_name("gated.py")
LAUNCH = f"{shlex.join(ZRUN)} launch job.yaml"


@pytest.fixture
def job(make_job, slurm):
    run = f"{GATED} CUDA_VISIBLE_DEVICES SCRATCH MINE"
    extra = "nodes: 2\npreempt: {grace: 40s}\n"
    yield make_job(run, nproc=1, every=100, extra=extra, env={"SLURM_CONF": slurm.env["SLURM_CONF"]})
    slurm.command("scancel", "--user=root")
    slurm.until("an empty queue", lambda: not slurm.command("squeue", "-h"))


def sbatch(slurm, job, options, body):
    script = f"#!/bin/bash\n#SBATCH {options}\nexport XDG_STATE_HOME={job.env['XDG_STATE_HOME']}\n{body}\n"
    return slurm.command("sbatch", "--parsable", f"--chdir={job.folder}", text=script)


def environments(job):
    lines = [line["msg"] for rank in (0, 1) for line in job.log_lines(1, rank)]
    return [json.loads(line.partition(" ")[2]) for line in lines if line.startswith("environment ")]


def final_state(slurm, number):
    slurm.until("the job's end", lambda: slurm.state(number) not in {"PENDING", "RUNNING", "COMPLETING"})
    return slurm.state(number)


@pytest.mark.parametrize(
    ("layout", "expected"),
    [
        ("--ntasks-per-node=2 --gpus-per-task=1 --cpus-per-task=2", ["0,1/4", "0,1/4"]),
        ("--ntasks-per-node=3 --gres=gpu:3", ["0,1,2/3", "0,1,2/3"]),
        ("--ntasks-per-node=2 --gpus-per-node=2 --gpu-bind=single:1", ["0,1/2", "0,1/2"]),
    ],
)
def test_one_agent_per_node_gets_all_gpus_and_cpus(job, slurm, layout, expected):
    srun = [*AGENTS.split(), "sh", "-c", "echo $CUDA_VISIBLE_DEVICES/$SLURM_CPUS_ON_NODE"]
    code = f"import os, zrun.launch.supervisor.slurm_job as job; job.prepare_srun(); os.execvp('srun', {srun})"
    final_state(
        slurm, sbatch(slurm, job, f"--nodes=2 -o out -e err {layout}", shlex.join([sys.executable, "-c", code]))
    )
    assert sorted((job.folder / "out").read_text().splitlines()) == expected


def test_own_script_gets_each_nodes_gpus_and_resumes_after_preemption_by_cancel(job, slurm):
    other = sbatch(slurm, job, "--nodelist=n2 --gres=gpu:1 --mem=100", "exec sleep infinity")
    slurm.until("another job on GPU 0 of n2", lambda: slurm.state(other) == "RUNNING")
    options = "--nodes=2 --nodelist=n1,n2 --ntasks-per-node=2 --cpus-per-task=1 --gpus-per-task=1 --export=SLURM_CONF"
    number = sbatch(slurm, job, options, f"export MINE=kept PATH\nexec {LAUNCH}")
    job.wait_for_step(3)
    assert environments(job) == [
        {"CUDA_VISIBLE_DEVICES": "0,1", "SCRATCH": "/scratch/n1", "MINE": "kept"},
        {"CUDA_VISIBLE_DEVICES": "1,2", "SCRATCH": "/scratch/n2", "MINE": "kept"},
    ]
    assert (job.run_dir / "agent.log").read_text().count("agent started") == 2

    sbatch(slurm, job, "--partition=urgent --nodes=3 --exclusive", "true")
    assert (final_state(slurm, number), job.verdict["state"]) == ("PREEMPTED", "PREEMPTED"), job.story()
    (job.run_dir / "hurry").touch()
    assert final_state(slurm, sbatch(slurm, job, "--nodes=2", f"exec {LAUNCH}")) == "COMPLETED", job.story()
    first, second = job.verdict["attempts"]
    assert second["resumed_from"]["step"] == first["last_step"] >= 3


@pytest.mark.parametrize(
    ("options", "body", "message"),
    [
        ("--nodes=2", f"srun {LAUNCH}", "without srun"),
        ("--nodes=1", f"{LAUNCH} --on slurm", "allocation has 1"),
        ("--nodes=2 --ntasks=5 --gpus-per-task=1", LAUNCH, "uneven tasks"),
    ],
    ids=["under srun", "too few nodes", "uneven GPUs"],
)
def test_launch_that_cannot_work_is_refused(job, slurm, options, body, message):
    number = sbatch(slurm, job, options, body)
    assert final_state(slurm, number) == "FAILED"
    assert message in (job.folder / f"slurm-{number}.out").read_text()
    assert not (job.folder / "runs").exists()


def test_container_options_reach_srun_and_ranks_get_the_containers_environment(job, slurm):
    """An srun wrapper stands in for pyxis: it consumes the options and sets a variable, as an image would."""
    programs = {
        "srun": "for word; do case $word in --container-image=*) export MINE=${word#*=};; --container-*) ;; "
        '*) rest+=("$word");; esac; done\nexec /usr/bin/srun "${rest[@]}"',
        "zrun": f'HURRY=1 MINE=$MINE/zrun exec {shlex.join(ZRUN)} "$@"',
    }
    for name, text in programs.items():
        (job.folder / name).write_text(f"#!/bin/bash\n{text}\n")
        (job.folder / name).chmod(0o755)
    script = job.zrun("render", "--to", "slurm", "job.yaml", "--", "--container-image=registry#image").stdout
    export = f"--export=ALL,MINE=host,PATH={job.folder}:/usr/bin"
    number = slurm.command("sbatch", "--parsable", f"--chdir={job.folder}", export, text=script)
    assert final_state(slurm, number) == "COMPLETED", job.story()
    assert [one["MINE"] for one in environments(job)] == ["registry#image/zrun"] * 2


def test_lost_node_without_a_spare_requeues_the_job_once_its_snapshot_is_written(job, slurm):
    job.start("--on", "slurm", "--set", "checkpoint.initial=true")
    number = slurm_id(job)
    job.wait_for_step(3)
    job.until("a mirrored snapshot", lambda: job.status()["resume_point"]["after_node_loss"]["step"])
    (lost,) = set(job.verdict["attempts"][0]["nodes"]) - {slurm.command("squeue", "-h", "-j", number, "-o", "%B")}
    slurm.lose_node(lost)
    slurm.command("scontrol", "update", f"NodeName={lost}", "State=DOWN", "Reason=power")
    (job.run_dir / "hurry").touch()
    try:
        assert job.finish() == 0, job.story()
    finally:
        slurm.start_node(lost)
        slurm.command("scontrol", "update", f"NodeName={lost}", "State=RESUME")
        memory_of_a_lost_node(job)
    assert [lost in attempt["nodes"] for attempt in job.verdict["attempts"]] == [True, False]
    assert "Slurm has left the job 1 of 2 nodes" in (job.run_dir / "events.jsonl").read_text()
    assert job.verdict["attempts"][1]["resumed_step"] > 0
    assert "Restarts=1" in slurm.command("scontrol", "-o", "show", "job", number)


def test_hardware_fault_requeues_the_job_without_the_node(job, slurm):
    (job.folder / "ecc.py").write_text(
        "import os\nif os.environ['SCRATCH'] == '/scratch/n1':\n"
        "    raise RuntimeError('CUDA error: uncorrectable ECC error encountered')\n"
    )
    assert job.run("--on", "slurm", "--set", "nodes=1", "--set", "run=ecc.py") == 0, job.story()
    assert "ExcNodeList=n1" in slurm.command("scontrol", "-o", "show", "job", slurm_id(job))


@pytest.mark.parametrize(("resources", "expected"), [(Resources(gpus=1), "0/1"), (Resources(gpus=2, cpus=3), "0,1/3")])
def test_a_rendered_job_gets_the_part_of_a_node_that_it_asks_for(job, slurm, resources, expected):
    spec = JobSpec("part", ["x.py"], resources=resources, slurm=Slurm(partition="main"))
    lines = render(RenderRequest(spec, job.folder / "job.yaml", "zrun")).text.splitlines()
    srun = [*AGENTS.split(), "sh", "-c", "echo $CUDA_VISIBLE_DEVICES/$SLURM_CPUS_ON_NODE"]
    code = f"import os, zrun.launch.supervisor.slurm_job as job; job.prepare_srun(); os.execvp('srun', {srun})"
    options = "\n".join(["-e err", *(line for line in lines if line.startswith("#SBATCH"))])
    number = sbatch(slurm, job, options, shlex.join([sys.executable, "-c", code]))
    assert final_state(slurm, number) == "COMPLETED"
    assert (job.folder / f"part-{number}.log").read_text().strip() == expected
