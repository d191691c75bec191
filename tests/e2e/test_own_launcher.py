"""Under Lightning's and Fabric's own launcher, the first process stays rank 0. The bare command is the reference."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.e2e import takeover

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.extended, pytest.mark.timeout(600)]
folder = takeover.folder

SCRIPT = (Path(__file__).parent / "scripts" / "own_launcher.py").read_text()


def prepare(folder):
    folder.write("fit.py", SCRIPT)
    folder.write("bin/tool", f"#!{sys.executable}\n{SCRIPT}")
    folder.write("run.sh", 'python fit.py "$1"; echo "status-$?" >> stages')
    folder.env = {name: value for name, value in folder.env.items() if not name.endswith("_NUM_THREADS")}
    folder.env["SEED"] = "3"


def take(folder, name):
    path = folder.folder / name
    words = path.read_text().split()
    path.unlink()
    return words


def run_bare(folder, words, status=0):
    """Return what each rank has seen, and remove the traces."""
    done = subprocess.run(
        words, cwd=folder.folder, env=folder.env, stdout=subprocess.PIPE, check=False
    )  # awaits rank 1
    assert done.returncode == status
    assert take(folder, "beginnings") == ["first", "1"]
    seen = [folder.seen(0), folder.seen(1)]
    for path in [*folder.folder.glob("s[et][e]*-[01]"), *folder.folder.glob("stages")]:
        path.unlink()
    return seen


@pytest.mark.parametrize("command", ["python fit.py trainer", "tool fabric", "bash run.sh trainer"])
def test_a_healthy_job_runs_as_it_does_bare(folder, command):
    prepare(folder)
    bare = run_bare(folder, command.split())
    output = folder.ends(*command.split())
    assert take(folder, "beginnings") == ["first", "1"]
    assert [folder.seen(0), folder.seen(1)] == bare
    assert take(folder, "id-0") == take(folder, "id-1")
    assert "rank 1 is done" in output
    assert "zrun: warning" not in output
    assert len(list(folder.folder.glob("runs/*/logs/attempt-1/rank-*"))) == 2


@pytest.mark.parametrize(
    ("options", "command"),
    [("", "python fit.py trainer"), ("", "bash run.sh trainer"), ("--capture-loop", "python fit.py fabric")],
    ids=["script", "shell", "captured"],
)
def test_kills_of_both_ranks_and_a_preemption_end_with_the_bare_weights(folder, options, command):
    prepare(folder)
    if options:
        folder.env["RUN_ID"] = "given"  # a captured loop is not resumed if the script sets a variable differently
    bare = run_bare(folder, command.split())
    words = [*options.split(), "--set", "checkpoint.memory_every=1 step", *command.split()]
    for name in ("kill-1", "kill-0", "hold"):
        folder.write(name, "")
    running = folder.type(*words)
    folder.until("step 12", (folder.folder / "held").exists, 300)
    running.terminate()
    folder.until("the stop request", lambda: "preempt" in folder.output(), 60)
    (folder.folder / "hold").unlink()
    assert folder.finish() == 105
    assert "rank 1 was killed by SIGKILL" in folder.output()
    assert "rank 0 was killed by SIGKILL" in folder.output()
    assert folder.stages == []
    folder.ends(*words)
    assert [folder.seen(0), folder.seen(1)] == bare
    assert take(folder, "steps-1").count("0") == 1, "an attempt started over"
    assert take(folder, "id-0") == take(folder, "id-1")
    assert len(list(folder.folder.glob("runs/*"))) == 1


@pytest.mark.parametrize("command", ["python fit.py trainer", "bash run.sh trainer"])
def test_an_explicit_status_is_passed_on(folder, command):
    prepare(folder)
    folder.env["STATUS"] = "3"
    is_shell = command.startswith("bash")
    folder.ends(*command.split(), status=0 if is_shell else 3)
    assert folder.stages == ["status-3"] * is_shell
    assert take(folder, "beginnings") == ["first", "1"]
    assert folder.seen(0)["weights"] == folder.seen(1)["weights"]


def test_a_hung_added_rank_is_named_and_restarted(folder):
    prepare(folder)
    folder.write("fit.py", SCRIPT.replace("os.kill(os.getpid(), 9)", "time.sleep(1000)"))
    folder.write("kill-1", "")
    output = folder.ends("--set", "watchdog.patience=2s", "--set", "watchdog.step=4s", "python", "fit.py", "trainer")
    assert "survived  rank 1 stalled" in output
    assert "attempt 2 resumed" in output


def test_a_script_that_must_start_again_says_so_and_passes_its_variables_on(folder):
    prepare(folder)
    folder.write("run.sh", "timeout 500 python fit.py fabric")
    folder.write("fit.py", SCRIPT.replace('if "SEED" in', "print(run_id, file=open('ids', 'a'))\nif 'SEED' in"))
    assert "again from its first line" in folder.ends("bash", "run.sh")
    ids = take(folder, "ids")
    assert (len(ids), len(set(ids))) == (3, 1)


def test_only_a_plain_stage_that_imports_lightning_is_a_job(folder):
    report = "import os, sys\nif not sys.argv:\n    import lightning\nprint(sys.argv[1], os.environ.get('ZRUN_NAME'))"
    folder.write("uses.py", report)
    folder.write("through.py", "import uses")
    folder.write("plain.py", report.replace("lightning", "json"))
    lines = ["python through.py local", "python plain.py plain", "python uses.py background & wait"]
    lines += ["timeout 99 python uses.py timed", "NODE_RANK=0 python uses.py node", "python <(cat uses.py) piped"]
    folder.write("run.sh", "{\n" + "\n".join(lines) + "\n} > names")
    folder.ends("bash", "run.sh")
    names = dict(line.split() for line in (folder.folder / "names").read_text().splitlines())
    assert names == {"local": "run-through", **dict.fromkeys(("plain", "background", "timed", "node", "piped"), "run")}
