"""What `zrun render --to slurm` prints, and what it refuses; sbatch itself reads it in tests/clusters."""

import shlex
import signal
import subprocess
from pathlib import Path

import pytest
from tests.support.clusters.directives import directives

from zrun.core.errors import UsageError
from zrun.render.slurm import render
from zrun.render.slurm_flags import time_s
from zrun.render.target import RenderRequest, RenderResult
from zrun.spec.job import Checkpoint, JobSpec, Placement, Preempt, Resources, Slurm


def made(*options: str, folder: str = "/shared/llama", **fields: object) -> RenderResult:
    spec = JobSpec(name="gpt2", run=["train.py"], **fields)  # type: ignore[arg-type]
    return render(
        RenderRequest(
            spec, Path(folder) / "job.yaml", "/opt/zrun/bin/zrun", ("--set", "seed=1"), scheduler_options=options
        )
    )


def test_nodes_spares_memory_and_gpus_of_the_job_are_asked_for() -> None:
    options = directives(
        made(
            nodes_min=2,
            nodes_max=2,
            placement=Placement(spares=1),
            preempt=Preempt(grace_s=120.0),
            resources=Resources(gpus=8, memory_bytes=512 << 30),
        ).text
    )
    assert options["--nodes"] == "3"
    assert options["--ntasks-per-node"] == "1"
    assert options["--gpus-per-node"] == "8"
    assert options["--mem"] == "524288M"
    assert options["--signal"] == "B:USR1@180"
    assert {"--requeue", "--no-kill", "--exclusive"} <= options.keys()


def test_options_after_the_dashes_replace_and_add() -> None:
    options = directives(made("-p", "gpu", "--time=1-00:00:00", "--cpus-per-task=16", "--job-name", "mine").text)
    assert options["--partition"] == "gpu"
    assert options["--time"] == "1-00:00:00"
    assert options["--job-name"] == "mine"
    assert "--exclusive" not in options, "who says how many CPUs shares the node"


def test_short_options_mean_what_they_mean_to_sbatch() -> None:
    made_of = made("-G8", "-D", "/scratch", "-b", "now+1hour", "-H")
    options = directives(made_of.text)
    assert (options["--gpus"], options["--chdir"], options["--begin"], options["--hold"]) == (
        "8",
        "/scratch",
        "now+1hour",
        "",
    )
    assert not any("no GPUs" in hint for hint in made_of.hints)


@pytest.mark.parametrize("option", ["--mem-per-gpu=64G", "--mem-per-cpu=4G"])
def test_memory_is_asked_for_in_one_way(option: str) -> None:
    """sbatch refuses a script with two."""
    assert "--mem" not in directives(made(option, resources=Resources(memory_bytes=1 << 40)).text)


def test_a_job_may_have_no_time_limit() -> None:
    assert directives(made("--time=0").text)["--time"] == "0"


def test_slurm_is_asked_for_the_very_nodes_that_the_job_takes() -> None:
    options = directives(made(nodes_max=2, placement=Placement(hosts=["n1", "n3"], exclude=["n2"])).text)
    assert (options["--nodelist"], options["--exclude"]) == ("n1,n3", "n2")


@pytest.mark.parametrize(
    ("placement", "options", "why"),
    [
        (Placement(labels={"zone": "a"}), (), "use node features"),
        (Placement(hosts=["n1", "n2"]), (), "names 2 nodes for a job of 1"),
        (Placement(hosts=["n1"]), ("-w", "n2"), "set twice"),
    ],
)
def test_an_allocation_whose_nodes_the_job_would_not_take_is_refused(
    placement: Placement, options: tuple[str, ...], why: str
) -> None:
    with pytest.raises(UsageError, match=why) as refused:
        made(*options, placement=placement)
    assert refused.value.hint


def test_the_script_is_one_that_bash_reads_whatever_the_folder_is_called() -> None:
    text = made(folder="/shared/it's a job").text
    read = subprocess.run(["bash", "-n"], input=text, text=True, capture_output=True, check=False)
    assert (read.returncode, read.stderr) == (0, "")
    assert "--set seed=1" in text


def test_a_job_whose_time_is_up_is_queued_again_however_fast_it_ends(tmp_path: Path) -> None:
    """The shell is told last: its trap holds it until the launch is gone."""
    zrun, up, asked = tmp_path / "zrun", tmp_path / "up", tmp_path / "asked"
    zrun.write_text(f"#!/bin/bash\ntrap 'exit 105' USR1\ntouch {up}\nwhile :; do sleep 0.05; done\n")
    scontrol = tmp_path / "scontrol"
    scontrol.write_text(f"#!/bin/sh\necho $* > {asked}\n")
    for program in (zrun, scontrol):
        program.chmod(0o755)
    spec = JobSpec(name="gpt2", run=["train.py"])
    text = render(RenderRequest(spec, tmp_path / "job.yaml", str(zrun))).text
    text = text.replace("kill -USR1 $!", "kill -USR1 $!; while kill -0 $! 2>/dev/null; do :; done")
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7"}
    with subprocess.Popen(["bash", "-c", text], env=env) as script:
        while not up.exists():
            assert script.poll() is None
        script.send_signal(signal.SIGUSR1)
    assert (script.returncode, asked.read_text()) == (105, "requeue 7\n")


@pytest.mark.parametrize("options", [("--signal=USR2@5",), ("--ntasks=4",), ("gpu",), ("--time=20",), ("-Z1",)])
def test_what_would_break_the_job_is_refused_with_a_hint(options: tuple[str, ...]) -> None:
    with pytest.raises(UsageError) as refused:
        made(*options)
    assert refused.value.hint


def test_time_limits_are_read_as_slurm_reads_them() -> None:
    assert [time_s(text) for text in ("90", "5:30", "1:00:00", "2-12")] == [5400.0, 330.0, 3600.0, 216000.0]


@pytest.mark.parametrize("text", ["first\necho RAN\n#", "a\rb", "a\x1bb"])
def test_control_characters_cannot_leave_a_directive(text):
    for options in ([f"--comment={text}"], ["--comment", text], [f"--{text}"]):
        with pytest.raises(UsageError, match="control character"):
            made(*options)
    with pytest.raises(UsageError, match="control character"):
        made(placement=Placement(exclude=[text]))


def test_elastic_job_requests_a_range_of_nodes():
    assert directives(made(nodes_min=2, nodes_max=8, placement=Placement(spares=1)).text)["--nodes"] == "3-9"


@pytest.mark.parametrize(
    ("options", "ending", "program"),
    [
        (["--container-image=a#b c"], ["--container-image=a#b c", "--container-mounts=/code:/code"], "zrun"),
        (["--agent-wrapper=apptainer exec i.sif", "--agent-zrun=/bin/z"], ["apptainer", "exec", "i.sif"], "/bin/z"),
    ],
)
def test_container_options_apply_to_the_agents_only(options, ending, program):
    text = made(*options, folder="/code").text
    assert directives(text) == directives(made().text)
    _, agents, *rest = shlex.split(next(line for line in text.splitlines() if "--agents" in line).rstrip("\\"))
    assert shlex.split(agents)[-len(ending) :] == ending
    assert rest == ["--agent-zrun", program]


@pytest.mark.parametrize(
    ("resources", "options", "expected"),
    [
        (Resources(), (), {"--exclusive": "", "--mem": "0"}),
        (Resources(gpus=8), (), {"--exclusive": "", "--mem": "0"}),
        (Resources(gpus=1), (), {"--mincpus": "1"}),
        (Resources(gpus=4), ("--exclusive",), {"--exclusive": "", "--mem": "0"}),
        (Resources(gpus=8, cpus=32, memory_bytes=1 << 30), (), {"--cpus-per-task": "32", "--mem": "1024M"}),
        (Resources(), ("-c4",), {"--cpus-per-task": "4"}),
        (Resources(), ("--gres=gpu:2",), {"--mincpus": "2"}),
        (Resources(), ("--gres=gpu:a100",), {"--mincpus": "1"}),
        (Resources(), ("--gres=gpu:a100:8",), {"--exclusive": "", "--mem": "0"}),
    ],
)
def test_a_job_that_needs_part_of_a_node_leaves_the_rest(resources, options, expected):
    found = directives(made(*options, resources=resources).text)
    assert {
        name: found[name] for name in found.keys() & {"--exclusive", "--mem", "--mincpus", "--cpus-per-task"}
    } == expected


def test_the_job_file_names_partition_account_qos_and_image_and_options_win():
    text = made("--qos=low", slurm=Slurm("gpu", "vision", "high"), image="llama:1").text
    assert [directives(text)[name] for name in ("--partition", "--account", "--qos")] == ["gpu", "vision", "low"]
    assert "--container-image=llama:1" in text


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ("nvcr.io/nvidia/pytorch:25.01", "nvcr.io#nvidia/pytorch:25.01"),
        ("registry:5000/llama", "registry:5000#llama"),
        ("docker.io/pytorch/pytorch", "pytorch/pytorch"),
        *((same, same) for same in ("pytorch/pytorch:2.9", "nvcr.io#a/b", "/img/a.sqsh", "./a", "v1.2/a.sqsh")),
    ],
)
def test_an_image_is_named_as_every_enroot_reads_it(image, expected):
    assert f"--container-image={expected}" in srun_options(made(image=image).text)


def srun_options(text):
    return shlex.split(shlex.split(next(line for line in text.splitlines() if "--agents" in line).rstrip("\\"))[1])


@pytest.mark.parametrize(
    ("runs", "mounts"), [("/code/runs", "/code:/code"), ("/big/runs", "/big/runs:/big/runs,/code:/code")]
)
def test_a_job_submitted_as_a_dict_has_its_code_and_its_runs_mounted(runs, mounts):
    spec = JobSpec(name="gpt2", run=["train.py"], workdir="/code", image="llama")
    text = render(RenderRequest(spec, Path(runs, ".submitted/1.yaml"), "zrun", ("--run-dir", runs))).text
    assert f"--container-mounts={mounts}" in srun_options(text)


def test_checkpoints_outside_the_containers_mounts_get_a_hint():
    def hints(*options, **fields):
        return [one for one in made(*options, checkpoint=Checkpoint(dir="/big/ckpt"), **fields).hints if "mount" in one]

    assert hints() == hints("--container-mounts=/a:/b,/lustre:/big:ro", image="llama") == []
    (hint,) = hints(image="llama")
    assert hint.endswith("--container-mounts=/shared/llama:/shared/llama,/big/ckpt:/big/ckpt`")


def test_decimal_memory_is_rounded_up_and_compared_with_slurms_unit():
    result = made(resources=Resources(memory_bytes=200 * 10**9))
    assert directives(result.text)["--mem"] == "190735M"
    assert any("write 200G" in hint for hint in result.hints)
    assert not any("memory" in hint for hint in made(resources=Resources(memory_bytes=200 << 30)).hints)


def test_a_variable_that_would_override_the_jobs_account_gets_a_hint(monkeypatch):
    monkeypatch.setenv("SBATCH_ACCOUNT", "old")
    assert not any("SBATCH_ACCOUNT" in hint for hint in (*made().hints, *made(slurm=Slurm(account="old")).hints))
    assert any("SBATCH_ACCOUNT is old" in hint for hint in made(slurm=Slurm(account="vision")).hints)


def test_slurm_itself_requeues_a_job_in_a_container_that_needs_all_its_nodes():
    assert "--no-kill" not in directives(made(nodes_min=8, nodes_max=8, image="llama").text)
    assert "--no-kill" in directives(made(nodes_min=8, nodes_max=8).text)
    assert "--no-kill" in directives(made(nodes_min=7, nodes_max=8, image="llama").text)
