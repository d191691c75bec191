"""Which Python the ranks get, in the training environment and apart from it. No job is started."""

import os
import subprocess
import sys
import venv

import pytest
from msgspec.structs import replace

from zrun.agent.launch.torchrun import python_of
from zrun.cli.commands.running.run import read_request
from zrun.core.errors import SpecError
from zrun.core.interpreters import active_python, own_command, training_folders
from zrun.launch.command_form import choose_form
from zrun.spec.host_check import with_active_python
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict

JOB = JobSpec("job", ["train.py"])


def make_environment(folder, torch=None):
    venv.create(folder, symlinks=True)
    if torch:
        (site,) = folder.glob("lib/*/site-packages")
        (site / "torch").mkdir()
        (site / "torch/__init__.py").touch()
        (site / "torch/version.py").write_text(f"__version__ = {torch!r}")
    return folder / "bin"


def write_program(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def train(tmp_path):
    return make_environment(tmp_path / "train", "2.9.0")


@pytest.fixture
def own(tmp_path, monkeypatch, train):
    """zrun's environment, which has a torch too. The training environment is active."""
    folder = make_environment(tmp_path / "own", "2.13.0")
    (folder.parent / "pipx_metadata.json").touch()
    monkeypatch.setattr(sys, "executable", str(folder / "python"))
    monkeypatch.setenv("PATH", f"{train}:/usr/bin:/bin")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    return folder


def python_for(*words):
    form = choose_form({}, list(words), os.environ, says_run=False)
    return python_of(with_active_python(read_request(form, {}, [], list(words)).spec, os.environ))


def test_in_the_training_environment_zrun_uses_its_own_python(own):
    (own.parent / "pipx_metadata.json").unlink()
    assert with_active_python(JOB, os.environ) == JOB
    assert python_for("train.py") == str(own / "python")
    assert training_folders() == [str(own)]
    assert "-E" not in own_command("zrun.cli.main")


def test_apart_the_ranks_get_the_python_on_the_path(own, train):
    assert python_for("train.py") == python_for("python", "train.py") == str(train / "python")
    assert python_for("python3", "train.py") == str(train / "python3")
    assert training_folders() == []


def test_a_named_python_wins(own, monkeypatch):
    assert python_for(str(own / "python"), "train.py") == str(own / "python")
    monkeypatch.setenv("PYTHON_EXEC", str(own / "python"))
    assert python_for("train.py") == str(own / "python")


def test_the_jobs_own_path_counts(own, tmp_path):
    other = make_environment(tmp_path / "other", "2.9.0")
    assert python_of(with_active_python(replace(JOB, env={"PATH": str(other)}), os.environ)) == str(other / "python")


def test_a_tool_is_found_on_the_path_and_keeps_its_interpreter(own, train):
    write_program(own / "tool", f"#!{own}/python\n")
    write_program(train / "tool", f"#!{train}/python3\n")
    assert python_for("tool") == str(train / "python3")
    assert python_for(str(own / "tool")) == str(own / "python")
    assert python_for("python", str(own / "tool")) == str(train / "python")


def test_a_resume_keeps_the_python_of_the_launch(own, train, monkeypatch):
    stored = spec_to_dict(with_active_python(JOB, os.environ))
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    assert python_of(spec_from_dict(stored)) == str(train / "python")


@pytest.mark.parametrize(("torch", "why"), [(None, "torch is not installed"), ("2.5.1", "torch 2.5.1 is not")])
def test_an_unsuitable_python_is_refused_unless_the_job_may_activate_another(own, tmp_path, torch, why):
    caller = {"PATH": str(make_environment(tmp_path / "system", torch))}
    with pytest.raises(SpecError, match=f"system/bin/python: {why}"):
        with_active_python(JOB, caller)
    assert with_active_python(replace(JOB, setup="conda activate train"), caller).active_python is None
    script = replace(JOB, run=["train.sh"], launcher="exec", once_per_node=True)
    assert with_active_python(script, caller).active_python == sys.executable


def test_without_any_python_on_the_path_the_job_is_refused(own, tmp_path):
    with pytest.raises(SpecError, match="python3: failed to run"):
        with_active_python(JOB, {"PATH": str(tmp_path)})


def test_the_first_folder_wins_even_if_it_has_only_python3(train, tmp_path):
    write_program(tmp_path / "first/python3", "#!/bin/sh\n")
    assert active_python(f"{tmp_path}/first:{train}") == str(tmp_path / "first/python3")


def test_a_shim_is_asked_for_its_python(train, tmp_path):
    write_program(tmp_path / "shims/python", f'#!/bin/sh\nexec {train}/python "$@"\n')
    assert active_python(str(tmp_path / "shims")) == str(train / "python")


def test_apart_zruns_processes_ignore_pythonpath_but_pass_it_on(own, tmp_path):
    (site,) = own.parent.glob("lib/*/site-packages")
    (site / "process.py").write_text("import os; print('own', os.environ['PYTHONPATH'])")
    (tmp_path / "process.py").write_text("print('shadowed')")
    output = subprocess.check_output(own_command("process"), env={"PYTHONPATH": str(tmp_path)}, text=True)
    assert output == f"own {tmp_path}\n"
