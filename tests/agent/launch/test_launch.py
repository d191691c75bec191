"""torchrun's command and environment, and the preflight checks."""

import errno
import os
import subprocess
from pathlib import Path

import pytest

from zrun.agent.host.vitals import read
from zrun.agent.launch import preflight, rank_environment, torchrun
from zrun.agent.launch.setup import SetupMarkers
from zrun.agent.monitor import stacks
from zrun.core import env
from zrun.core.errors import LaunchError
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.spec.job import JobSpec, Resources
from zrun.wire.order import LaunchPlan, Peer
from zrun.wire.report import Vitals

PLAN = LaunchPlan(
    attempt=2,
    node_rank=0,
    nnodes=1,
    nproc=2,
    master_addr="127.0.0.1",
    master_port=0,
    peers=[Peer("a")],
    cause="crash",
    quarantined=["e0-s000004-7f3a9c21"],
)


def where(tmp_path: Path) -> torchrun.AttemptPaths:
    return torchrun.AttemptPaths(RunFolder(tmp_path / "run"), "toy-abcdef", "a", 2, "0123456789ab")


def test_user_values_pass_byte_for_byte_and_launcher_names_do_not(tmp_path: Path) -> None:
    given = {"A": "0,1", "B": "a=b c", "C": "x\ny", "RANK": "7", "MASTER_PORT": "1", "SLURM_NTASKS": "8"}
    spec = JobSpec(name="toy", run=["train.py"], env={"D": "ü", "TORCHELASTIC_RUN_ID": "old"}, seed=3, rng="stream")
    got, dropped = rank_environment.environment(spec, PLAN, where(tmp_path), given, {"KEY": "s3cret"})
    assert {name: got[name] for name in "ABCD"} == {"A": "0,1", "B": "a=b c", "C": "x\ny", "D": "ü"}
    assert dropped == ["MASTER_PORT", "RANK", "SLURM_NTASKS", "TORCHELASTIC_RUN_ID"]
    assert not set(dropped) & set(got)
    assert (got["KEY"], got[env.ATTEMPT], got[env.RESTART_CAUSE], got[env.SEED]) == ("s3cret", "2", "crash", "3")
    assert got[env.MARK] == "toy-abcdef/2/0123456789ab"
    assert got[env.SHM_DIR] == "/dev/shm/zrun-toy-abcdef-2-0123"
    told = RankSettings.from_json(got[env.SETTINGS])
    assert (told.quarantined, told.rng) == (["e0-s000004-7f3a9c21"], "stream")
    assert got[env.CHECKPOINT_DIR] == str(tmp_path / "run" / "checkpoints")


def test_the_command_is_a_static_torchrun_without_restarts() -> None:
    spec = JobSpec(name="toy", run=["-m", "train.main", "--lr", "1"], python="/usr/bin/python3")
    text = " ".join(torchrun.command(spec, PLAN, "toy-abcdef", 2, 4711, Path("/run/own")))
    assert text.startswith("/usr/bin/python3 -m torch.distributed.run --nnodes 1 --node-rank 0 --nproc-per-node 2")
    assert "--rdzv-backend static --master-addr 127.0.0.1 --master-port 4711 --rdzv-id toy-abcdef-2" in text
    assert text.endswith("--monitor-interval 3600 --log-dir /run/own/torchrun -m -- zrun.worker -m train.main --lr 1")


@pytest.mark.long
def test_torchrun_starts_in_a_directory_that_shadows_a_standard_module(tmp_path: Path) -> None:
    (tmp_path / "queue.py").touch()
    command = torchrun.command(
        JobSpec(name="toy", run=["t.py"], workdir=str(tmp_path)), PLAN, "toy", 2, 1, tmp_path, shadowed=True
    )
    assert "--nproc-per-node" in subprocess.check_output([*command[:3], "--help"], cwd=tmp_path, text=True)


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        ({"workdir": "/nowhere"}, "workdir /nowhere is not a directory"),
        ({"run": ["absent.py"]}, "absent.py does not exist"),
        ({"python": "/no/python"}, "python /no/python does not exist"),
    ],
)
def test_launch_errors_are_explained(tmp_path: Path, spec: dict[str, object], text: str) -> None:
    (tmp_path / "train.py").touch()
    values = {"name": "toy", "run": ["train.py"], "workdir": str(tmp_path), **spec}
    job = JobSpec(**values)  # type: ignore[arg-type]
    with pytest.raises(LaunchError, match=text):
        preflight.check_script(job, torchrun.python_of(job))


def test_all_resource_shortages_are_reported_together(tmp_path: Path) -> None:
    wanted = Resources(gpus=64, memory_bytes=1 << 60, shm_bytes=1 << 60, disk_bytes=1)
    with pytest.raises(LaunchError, match=r"64 GPUs requested, 0 available; memory: .* shared memory: "):
        preflight.check_resources(wanted, read(0), tmp_path, Path("/dev/shm"))


def test_ports_are_free_and_differ() -> None:
    assert len({torchrun.free_port() for _ in range(8)}) > 1


def test_equal_stacks_are_grouped() -> None:
    text = stacks.group_stacks(
        {0: "Thread 0x7f01\n f", 1: "Thread 0x7f02\n f", 2: "Thread 0x7f03\n g", 3: "Thread 0x14\n f"}
    )
    assert text.startswith("== ranks 0-1, 3 ==\n")
    assert "== rank 2 ==" in text
    assert text.count(" f") == 1


def test_this_machine_has_vitals() -> None:
    vitals = read(0)
    assert vitals.agent_pid == os.getpid()
    assert vitals.cores > 0


def test_nccl_error_handling_is_on_unless_the_user_chooses_another_mode(tmp_path):
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    for job_env, shell_env, expected in [({}, {}, "3"), ({}, {name: "0"}, "0"), ({name: "1"}, {name: "0"}, "1")]:
        got, _ = rank_environment.environment(
            JobSpec("toy", ["train.py"], env=job_env), PLAN, where(tmp_path), shell_env, {}
        )
        assert got[name] == expected


def test_torchrun_accepts_the_numa_binding(tmp_path):
    from torch.distributed.run import parse_args

    spec = JobSpec("toy", ["train.py"], numa_binding="core-complex")
    assert parse_args(torchrun.command(spec, PLAN, "toy", 2, 1234, tmp_path)[3:]).numa_binding == "core-complex"
    assert not spec.wants_standbys


def test_gpus_that_are_not_there_are_refused_and_auto_takes_one_rank() -> None:
    plan = LaunchPlan(
        attempt=1, node_rank=0, nnodes=1, nproc=0, master_addr="127.0.0.1", master_port=0, peers=[Peer("a")]
    )
    with pytest.raises(LaunchError, match="nproc_per_node is gpu, but this node has no GPU"):
        torchrun.count_local_ranks(JobSpec(name="toy", run=["train.py"], nproc_per_node="gpu"), plan, 0)
    assert torchrun.count_local_ranks(JobSpec(name="toy", run=["train.py"], nproc_per_node="gpu"), plan, 4) == 4
    assert torchrun.count_local_ranks(JobSpec(name="toy", run=["train.py"]), plan, 0) == 1


def test_a_node_is_measured_once_so_that_a_jobs_own_checkpoints_do_not_end_it(tmp_path: Path) -> None:
    wanted, roomy = Resources(memory_bytes=1000), Vitals(memory_bytes=2000)
    with pytest.raises(LaunchError, match="too small"):
        SetupMarkers(tmp_path).check_resources(wanted, Vitals(memory_bytes=10), tmp_path, tmp_path)
    SetupMarkers(tmp_path).check_resources(wanted, roomy, tmp_path, tmp_path)
    SetupMarkers(tmp_path).check_resources(wanted, Vitals(memory_bytes=10), tmp_path, tmp_path)


def test_setup_is_needed_until_the_same_commands_have_succeeded(tmp_path: Path) -> None:
    first, second = (JobSpec(name="toy", run=["train.py"], setup=text) for text in ("one", "two"))
    assert not SetupMarkers(tmp_path).setup_wanted(JobSpec(name="toy", run=["train.py"]))
    assert SetupMarkers(tmp_path).setup_wanted(first)
    SetupMarkers(tmp_path).setup_succeeded("one")
    assert not SetupMarkers(tmp_path).setup_wanted(first)
    assert SetupMarkers(tmp_path).setup_wanted(second)


@pytest.mark.system("root")
def test_setup_runs_again_if_another_user_has_written_its_environment(tmp_path: Path) -> None:
    SetupMarkers(tmp_path).setup_succeeded("one")
    os.chown(tmp_path / "setup-environment.json", 54321, 54321)
    assert SetupMarkers(tmp_path).setup_wanted(JobSpec(name="toy", run=["train.py"], setup="one"))


def test_a_full_disk_is_distinguished_from_a_read_only_one(tmp_path: Path) -> None:
    full = torchrun.describe_error(OSError(errno.ENOSPC, "No space left on device"), tmp_path)
    assert full.startswith(f"disk full: No space left on device at {tmp_path} (")
    assert full.endswith(" bytes free)")
    output = torchrun.describe_error(OSError(errno.EROFS, "Read-only file system", "/a/b"), tmp_path)
    assert output == "cannot write: Read-only file system at /a/b"


def test_failing_to_create_a_directory_on_a_full_disk_is_a_disk_full_launch_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    monkeypatch.setattr(torchrun, "make_folder", full)
    with pytest.raises(LaunchError, match=r"^disk full: No space left on device at .*/attempt-2 \(\d+ bytes free\): "):
        torchrun.create_attempt_folder(where(tmp_path), [])


def test_the_submitters_nccl_variables_win_and_no_deprecated_one_is_set(tmp_path: Path) -> None:
    spec = JobSpec(name="toy", run=["train.py"], env={"TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "60"})
    got, _ = rank_environment.environment(spec, PLAN, where(tmp_path), {"TORCH_NCCL_DUMP_ON_TIMEOUT": "0"}, {})
    assert (got["TORCH_NCCL_DUMP_ON_TIMEOUT"], got["TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"]) == ("0", "60")
    assert got["TORCH_FR_DUMP_TEMP_FILE"] == str(where(tmp_path).attempt_dir / "flight" / "rank_")
    got, _ = rank_environment.environment(spec, PLAN, where(tmp_path), {}, {})
    assert not got.keys() & {"TORCH_NCCL_DUMP_ON_TIMEOUT", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE"}
    got, _ = rank_environment.environment(
        spec, PLAN, where(tmp_path), {"TORCH_NCCL_DEBUG_INFO_TEMP_FILE": "/dumps/"}, {}
    )
    assert "TORCH_FR_DUMP_TEMP_FILE" not in got, "torch would prefer it"


def test_a_rank_gets_a_short_password_but_does_not_search_for_it(tmp_path):
    spec = JobSpec(name="toy", run=["x.py", "--password", "admin"])
    got, _ = rank_environment.environment(spec, PLAN, where(tmp_path), {}, {})
    assert got["ZRUN_CREDENTIAL_PASSWORD_8C6976E5"] == "admin"
    assert "ZRUN_CREDENTIAL" not in got[env.SETTINGS]
