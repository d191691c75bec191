"""The examples as programs under plain torchrun, and their job files."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.e2e.torchrun import torchrun

from zrun.spec.load import load_job

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
TINY = ["--steps", "3", "--hidden", "16", "--heads", "2", "--seq", "16", "--batch", "4", "--eval-windows", "2"]


@pytest.mark.parametrize("name", ["hybrid", "convnet"])
def test_the_job_files_are_right(name: str) -> None:
    spec = load_job(EXAMPLES / name / "job.yaml", on_this_machine=True)
    assert spec.name == name
    assert spec.nproc_per_node == 2


@pytest.mark.parametrize("script", ["hybrid/train.py", "convnet/convnet.py"])
def test_the_training_loop_fits_on_one_screen(script: str) -> None:
    tree = ast.parse((EXAMPLES / script).read_text())
    long = [
        f"{one.name}: {one.end_lineno - one.lineno + 1}"
        for one in ast.walk(tree)
        if isinstance(one, ast.FunctionDef) and one.end_lineno and one.end_lineno - one.lineno >= 50
    ]
    assert long == []


@pytest.mark.parametrize("script", ["hybrid/train.py", "convnet/convnet.py"])
def test_the_help_describes_every_flag(script: str) -> None:
    calls = [one for one in ast.walk(ast.parse((EXAMPLES / script).read_text())) if isinstance(one, ast.Call)]
    flags = [call for call in calls if ast.unparse(call.func) == "parser.add_argument"]
    assert len(flags) > 5
    assert [ast.unparse(flag) for flag in flags if "help" not in {option.arg for option in flag.keywords}] == []


@pytest.mark.long
@pytest.mark.e2e
def test_the_language_model_trains_with_every_strategy() -> None:
    shown = torchrun(2, Path(__file__).with_name("every_strategy.py"), *TINY, "--accumulate", "2")
    assert re.findall(r"bytes, (\w+); unigram", shown) == ["ddp", "zero1", "zero2", "zero3", "hsdp"]
    assert len(re.findall(r"^step 3 held-out \d\.\d{4}$", shown, re.MULTILINE)) == 5
    assert len(re.findall(r"^weights sha256=[0-9a-f]{64}$", shown, re.MULTILINE)) == 5


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize("strategy", ["ddp", "zero3"])
def test_the_convolutional_network_trains_with_both_strategies(strategy: str) -> None:
    shown = torchrun(2, EXAMPLES / "convnet" / "convnet.py", "--steps", "3", "--width", "4", "--strategy", strategy)
    assert re.search(r"^step 3 held-out accuracy ", shown, re.MULTILINE)
    assert re.search(r"^weights sha256=[0-9a-f]{64}$", shown, re.MULTILINE)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(700)
def test_the_unedited_trainer_script_survives_a_kill_and_a_hang(tmp_path: Path) -> None:
    assert "import zrun" not in (script := (EXAMPLES / "trainer" / "train.py").read_text())
    assert "from zrun" not in script
    work = tmp_path / "work"
    work.mkdir()
    done = subprocess.run(
        [sys.executable, EXAMPLES / "trainer" / "demo.py"],
        cwd=work,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "a fault now would make the job resume from zrun's snapshot" in done.stderr
    assert "rank 1 was killed by SIGKILL" in done.stderr
    assert "rank 0 was stopped by a signal" in done.stderr
    assert re.findall(r"attempt (\d) resumed at step [1-9]\d* from memory", done.stderr) == ["2", "3"]
    assert "resuming from" not in done.stderr, "each resume is reported once"
    assert done.stdout.endswith("The weights of both runs are identical.\n")
    assert list(work.glob("outputs/demo-*/*/checkpoint-*")) == []
    assert [path.name for path in work.iterdir()] == ["outputs"], "a second demo must find nothing of the first"
