"""`zrun` in front of a whole command: what the command, its stages and its caller get. Most ranks here need no torch."""

import contextlib
import os
import signal
import subprocess
import sys
import sysconfig

import pytest
from tests.support.e2e.takeover import FAILS_ONCE, STAGE, folder
from tests.support.servers import free_ports

__all__ = ["folder"]

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]

TWO_STAGES = """
trap 'echo trapped >> stages' TERM
trap 'touch cleaned' EXIT
config=$(mktemp); echo settings > $config
torchrun $PLACE stage.py one --config $config --port $((20000 + RANDOM % 9999))
torchrun $PLACE stage.py two --config $config
echo evaluated >> stages
"""


def test_a_preempted_script_without_a_launcher_is_told_that_nothing_was_saved(folder):
    folder.write("run.sh", "python stage.py one\necho evaluated >> stages\n")
    folder.write("hold-one", "")
    command = folder.type("bash", "run.sh")
    folder.reaches("one")
    command.terminate()
    assert folder.finish() == 105
    assert "reached no launcher that zrun took over, so zrun saw no steps and saved nothing" in folder.output()


def test_a_preempted_script_resumes_after_its_finished_launch(folder):
    folder.write("run.sh", TWO_STAGES)
    folder.write("hold-two", "")
    command = folder.type("bash", "run.sh")
    folder.reaches("two")
    command.terminate()
    assert folder.finish() == 105
    assert folder.take_stages() == ["one", "two"]
    assert (folder.folder / "cleaned").exists()

    command = folder.type("bash", "run.sh")
    folder.reaches("two")
    os.killpg(command.pid, signal.SIGINT)  # as the terminal does
    assert folder.finish() == -signal.SIGINT
    assert folder.take_stages() == ["two"]
    assert "passing over this launch" in folder.output()
    assert "was preempted" in folder.output()
    assert "stopping immediately" not in folder.output(), "one Ctrl-C counted twice"

    (folder.folder / "checkpoint-one.pt").unlink()
    (folder.folder / "hold-two").unlink()
    assert "one.pt is gone" in folder.ends("--resume", "bash", "run.sh")
    assert folder.take_stages() == ["one", "two", "evaluated"]
    assert len(list(folder.folder.glob("runs/*"))) == 3


def test_further_nodes_pass_over_the_same_launch(folder):
    folder.write("run.sh", TWO_STAGES)
    folder.write("hold-two", "")
    port = free_ports(1)[0]
    places = [f"--nnodes 2 --node-rank {node} --master-addr 127.0.0.1 --master-port {port}" for node in (0, 1)]
    commands = [folder.type("bash", "run.sh", PLACE=place) for place in places]
    folder.reaches("two", 2)
    for command in commands:
        command.terminate()
    assert [command.wait(120) for command in commands] == [105, 105]
    assert folder.take_stages() == ["one", "one", "two", "two"]
    (folder.folder / "hold-two").unlink()
    commands = [folder.type("bash", "run.sh", PLACE=place) for place in reversed(places)]
    assert [command.wait(120) for command in commands] == [0, 0]
    assert folder.take_stages() == ["two", "two", "evaluated", "evaluated"]


def test_zrun_stop_ends_a_tool_that_ignores_its_launchers_status(folder):
    folder.tool("os.system('torchrun stage.py one')\nopen('stages', 'a').write('evaluated')")
    folder.write("hold-one", "")
    folder.type("tool")
    folder.reaches("one")
    assert folder.zrun("stop").returncode == 0
    assert folder.finish() == 103
    assert folder.stages == ["one"]
    assert len(list(folder.folder.glob("runs/*"))) == 1, "the tool's own run was kept"


def test_a_launch_may_finish_its_save_when_a_scheduler_signals_every_process(folder):
    save = "lambda *_: (time.sleep(3), open('saved', 'w'), os._exit(0))"
    folder.write("slow.py", f"import os, signal, time\nsignal.signal(signal.SIGTERM, {save})\n{STAGE}")
    folder.tool("subprocess.run('torchrun slow.py one; true', shell=True, check=True)")
    folder.write("hold-one", "")
    folder.type("tool")
    folder.reaches("one")
    for pid in folder.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert folder.finish() == 105
    assert (folder.folder / "saved").exists()


def test_a_call_within_the_process_returns_or_raises_as_under_torch(folder):
    folder.write("broken.py", "import missing_module")
    folder.tool("""
from torch.distributed import run
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
open("stages", "a").write("begins ")
run.run(run.parse_args(["--nproc-per-node=2", "train.py", "--lr", "3"]))
try:
    run.run(run.parse_args(["broken.py"]))
except ChildFailedError:
    sys.exit(9)
""")
    output = folder.ends("tool", status=9)
    assert folder.stages == ["begins"]
    assert folder.seen(1)["argv"] == ["--lr", "3"]
    assert "rank 1 was killed by SIGKILL" in output
    assert "warning" not in output


def test_the_launchers_error_names_the_rank_that_has_failed(folder):
    folder.write(
        "broken.py", "import os, time\nif os.environ['RANK'] == '1':\n    raise KeyError('label')\ntime.sleep(600)"
    )
    folder.tool("""
from torch.distributed import run
try:
    run.run(run.parse_args(["--nproc-per-node=2", "broken.py"]))
except Exception as error:
    open("stages", "a").write(str(error.get_first_failure()[0]))
    raise
""")
    output = folder.ends("tool", status=1)
    assert folder.stages == ["1"]
    [last_line] = [line for line in output.splitlines() if "ChildFailedError: " in line]
    assert "rank 1: KeyError" in last_line
    assert "Root Cause" not in output


def test_a_script_may_activate_an_environment_without_zrun(folder):
    other = folder.folder / "other"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", other], check=True)
    (packages,) = other.glob("lib/*/site-packages")
    (packages / "torch.pth").write_text(
        sysconfig.get_path("purelib")
    )  # its .pth files are not read, so zrun is missing
    (folder.folder / "src").mkdir()
    folder.write("src/sitecustomize.py", "import sys; sys.users_own = True")
    folder.write("prepare.py", "import sys; print(sys.users_own, sys.path, sorted(sys.modules))")
    folder.write(
        "run.sh",
        """set -e
        . other/bin/activate
        export PYTHONPATH=${PYTHONPATH:-src}
        python prepare.py > prepared-$1
        [ $1 = plain ] || PYTHONPATH=src:more python -m torch.distributed.launch --nproc_per_node 2 train.py x
        """,
    )
    folder.env.pop("PYTHONPATH", None)
    subprocess.run(["bash", "run.sh", "plain"], cwd=folder.folder, env=folder.env, check=True)
    before = set(other.rglob("*"))
    folder.ends("bash", "run.sh", "zrun")
    assert (folder.folder / "prepared-zrun").read_text() == (folder.folder / "prepared-plain").read_text()
    assert set(other.rglob("*")) == before
    seen = folder.seen(1)
    assert (seen["python"], seen["argv"]) == (str(other / "bin/python"), ["--local-rank=1", "x"])
    assert seen["env"]["PYTHONPATH"].startswith("src:more")
    assert "zrun" not in seen["env"].get("LD_PRELOAD", "")


def test_an_escaped_launch_is_reported_with_its_inner_command(folder):
    folder.write(
        "run.sh", "python -E -m torch.distributed.run --standalone --local-addr localhost stage.py one\nexit 5"
    )
    folder.write("hold-one", "")
    folder.type("bash", "run.sh")
    folder.until("the warning", lambda: "zrun --nproc-per-node 1 stage.py one" in folder.output(), 120)
    (folder.folder / "hold-one").unlink()
    assert folder.finish() == 5


@pytest.mark.parametrize("command", [("bash", "run.sh"), ("tool",)], ids=["shell", "tool"])
def test_a_launch_is_taken_over_without_the_preloaded_library(folder, command):
    folder.write("run.sh", "printenv LD_PRELOAD > preloaded\ntorchrun train.py")
    folder.write("train.py", FAILS_ONCE.replace(' and rank != "0"', ""))
    folder.tool("subprocess.run(['bash', 'run.sh'], check=True)")
    folder.env["XDG_CACHE_HOME"] = str(folder.folder / "cache")
    folder.ends("--set", "disable_hooks=ld-preload", *command)
    assert folder.seen(0)["env"]["ZRUN_ATTEMPT"] == "2"
    assert (folder.folder / "preloaded").read_text().strip() == folder.env.get("LD_PRELOAD", "")
    assert not list(folder.folder.rglob("zrun-keep-path-*"))


@pytest.mark.parametrize(("name", "is_taken_over"), [("torch-launcher", False), ("all", True), ("watch", True)])
def test_a_launcher_below_a_shell_script_is_left_alone_only_by_name(folder, name, is_taken_over):
    folder.write("run.sh", "torchrun --standalone --local-addr localhost train.py")
    folder.write("train.py", "import json, os\njson.dump(dict(os.environ), open('seen-0', 'w'))")
    output = folder.ends("--set", f"disable_hooks={name}", "bash", "run.sh")
    assert ("ZRUN_JOB" in folder.seen(0)) == is_taken_over
    assert ("saved nothing" in output) != is_taken_over


def test_python_without_a_launcher_is_a_watched_rank_in_the_users_environment(folder):
    assert "rank 0 was killed by SIGKILL" in folder.ends("python", "train.py")
    assert not folder.seen("none")["env"].keys() & {"RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_PORT"}


def test_python_gives_a_script_for_torchrun_its_process_group(folder):
    folder.write("ddp.py", "import os, torch\ntorch.distributed.init_process_group('gloo')\nos.environ['LOCAL_RANK']")
    folder.ends("python", "ddp.py")


def test_a_tool_that_starts_its_own_file_for_one_device_is_watched_there(folder):
    (folder.folder / "bin/kit").mkdir()
    folder.write("bin/kit/sft.py", FAILS_ONCE)
    run = "subprocess.run([sys.executable, f'{__path__[0]}/sft.py', *sys.argv[2:]], check=True)"
    folder.write("bin/kit/__init__.py", f"import subprocess, sys\ndef main():\n    {run}")
    folder.tool("from kit import main\nopen('stages', 'a').write('begins ')\nmain()")
    folder.ends("tool", "sft", "--lr", "3")
    assert (folder.stages, folder.seen("none")["argv"]) == (["begins"], ["--lr", "3"])


def test_a_job_file_runs_its_command_once_on_each_node(folder):
    folder.tool("os.execvp('bash', ['bash', 'run.sh'])")
    folder.write("run.sh", "echo begins >> stages; torchrun --nproc-per-node 2 train.py; torchrun stage.py two")
    folder.write("job.yaml", "name: tuned\nrun: tool\nseed: 5\n")
    folder.write("hold-two", "")
    command = folder.start()
    folder.reaches("two")
    command.terminate()
    assert folder.finish() == 105
    assert folder.take_stages() == ["begins", "two"]
    assert folder.seen(1)["env"]["ZRUN_SEED"] == "5"
    (folder.folder / "hold-two").unlink()
    assert folder.run() == 0
    assert folder.take_stages() == ["begins", "two"]
    assert len(list(folder.folder.glob("runs/tuned-stage-*"))) == 1


def test_only_the_first_copy_launches_where_a_job_file_starts_one_per_gpu(folder):
    folder.write("bin/nvidia-smi", '#!/bin/sh\necho "GPU 0: A (UUID: GPU-a)"; echo "GPU 1: A (UUID: GPU-b)"')
    launch = "subprocess.run(['torchrun', 'stage.py', 'one'])"
    folder.tool(f"open('copy-' + os.environ['RANK'], 'w')\n{launch}\nopen('stages', 'a').write('evaluated ')")
    folder.write("job.yaml", "name: tuned\nrun: tool\n")
    assert folder.run() == 0
    assert folder.stages == ["one", "evaluated"]
    assert len(list(folder.folder.glob("copy-*"))) == 2


def test_each_launch_spans_the_nodes_of_its_job_file(folder):
    folder.write("run.sh", "echo node-$NODE_RANK >> stages; torchrun --standalone train.py")
    folder.write("job.yaml", "name: tuned\nnodes: 2\nrun: bash run.sh\n")
    folder.write("agents.sh", '"$@" --node a & "$@" --node b; wait')
    assert folder.run("--agents", f"bash {folder.folder / 'agents.sh'}") == 0
    assert sorted(folder.stages) == ["node-0", "node-1"]
    assert folder.seen(1)["env"]["WORLD_SIZE"] == "2"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "rank", "arguments"),
    [
        ("accelerate launch --mixed_precision bf16 train.py x", "none", ["x"]),
        ("accelerate launch --use_fsdp --num_processes 2 --main_process_port 0 train.py x", 1, ["x"]),
        ("deepspeed --num_gpus 2 train.py x", 1, ["--local_rank=1", "x"]),
    ],
)
def test_the_real_launcher_decides(folder, command, rank, arguments):
    output = folder.ends(*command.split())
    assert "killed by SIGKILL" in output
    assert folder.seen(rank)["argv"] == arguments
    assert any(name.startswith(("ACCELERATE_", "CROSS_")) for name in folder.seen(rank)["env"])


SAVES_SLOWLY = """
import signal, sys, time
signals = []
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: signals.append(1))
print("training", file=open("stages", "a"), flush=True)
while not signals:
    time.sleep(0.02)
time.sleep(7)  # Accelerate allows five seconds
print("saved", file=open("stages", "a"), flush=True)
sys.exit(1)
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("launcher", "number", "state"),
    [
        ("accelerate launch", signal.SIGTERM, "PREEMPTED"),
        ("python -m accelerate.commands.launch", signal.SIGINT, "STOPPED"),
    ],
)
def test_accelerate_lets_its_single_process_finish_a_save(folder, launcher, number, state):
    folder.write("slow.py", SAVES_SLOWLY)
    command = folder.type(*launcher.split(), "slow.py")
    folder.reaches("training")
    os.killpg(command.pid, number)
    folder.finish()
    assert (folder.stages, folder.verdict["state"]) == (["training", "saved"], state), folder.output()


@pytest.mark.extended
def test_accelerate_does_not_repeat_the_console_of_a_failed_job(folder):
    folder.write("broken.py", "import missing_module")
    folder.type("accelerate", "launch", "--num_processes", "1", "broken.py")
    assert folder.finish() != 0
    assert folder.output().count(" FAILED: ") == 1, folder.output()
    assert "CalledProcessError" not in folder.output()


@pytest.mark.extended
def test_fabric_gets_the_ranks_that_it_asks_for(folder):
    fails_once = FAILS_ONCE.replace('"RANK"', '"LOCAL_RANK"')  # Fabric's launcher sets no RANK
    folder.write("fit.py", f"import lightning\nlightning.Fabric(accelerator='cpu', devices=2).launch()\n{fails_once}")
    assert "rank 1 was killed by SIGKILL" in folder.ends("python", "fit.py", "x")
    assert (folder.seen(1)["argv"], folder.seen(1)["env"]["WORLD_SIZE"]) == (["x"], "2")


def test_a_launcher_never_runs_once_per_rank(folder):
    folder.tool("subprocess.run(['torchrun', 'stage.py', 'one'])")
    assert "cannot run once per rank" in folder.ends("--nproc-per-node", "2", "tool", status=100)
    assert folder.stages == []
