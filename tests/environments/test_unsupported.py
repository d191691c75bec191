"""An unsupported OS, Python or torch gets one line before anything starts."""

import sys

import pytest

import zrun.cli.commands.running.launch  # noqa: F401 - imported before the platform is faked
from zrun.cli.main import main
from zrun.doctor.node import _python


@pytest.fixture
def refusal(job_file, capsys):
    def launch(*options):
        assert main(["launch", str(job_file), *options]) == 2
        assert not job_file.with_name("runs").exists()
        (line,) = capsys.readouterr().err.splitlines()
        return line

    return launch


def with_torch(folder, version):
    (folder / "lib/torch").mkdir(parents=True)
    (folder / "lib/torch/__init__.py").write_text("raise SystemExit('too slow to import')")
    (folder / "lib/torch/version.py").write_text(f"__version__ = {version!r}")
    return "-e", f"PYTHONPATH={folder}/lib"


@pytest.mark.parametrize(("platform", "name"), [("darwin", "macOS"), ("win32", "Windows")])
def test_another_operating_system_is_refused(refusal, monkeypatch, platform, name):
    monkeypatch.setattr(sys, "platform", platform)
    assert refusal().startswith(f"zrun: {name} is not supported: run jobs on Linux")


def test_an_old_python_for_the_ranks(refusal, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 9, 18)")
    assert "Python 3.9.18 is not supported: ranks need Python 3.10" in refusal("-e", f"PYTHONPATH={tmp_path}")


@pytest.mark.parametrize("version", ["2.5.1+cu121", "1.13.1"])
def test_an_old_torch_is_refused(refusal, tmp_path, version):
    assert f"torch {version} is not supported: ranks need torch 2.6" in refusal(*with_torch(tmp_path, version))


def test_an_interpreter_without_torch_is_refused(refusal, tmp_path):
    (tmp_path / "python").write_text(f'#!/bin/sh\nexec "{sys.executable}" -I -S "$@"')
    (tmp_path / "python").chmod(0o755)
    assert "torch is not installed" in refusal("--set", "python=./python")


@pytest.mark.parametrize(
    ("version", "options"),
    [("2.6.0a0+df5bbc0", []), ("2.10.0", []), ("3.0.0.dev1", []), ("2.5.1", ["--set", "setup=./upgrade-torch"])],
)
def test_supported_torch_versions_are_accepted(job_file, tmp_path, version, options):
    assert main(["launch", str(job_file), "--dry-run", *with_torch(tmp_path, version), *options]) == 0


@pytest.mark.parametrize(
    ("python", "torch", "weights"),
    [("3.9.1", "2.6.0", ["problem"]), ("3.12.1", "2.5.1", ["problem"]), ("3.10.1", "2.6.0", ["ok", "note"])],
)
def test_doctor_applies_the_same_limits(python, torch, weights):
    assert [weight for weight, *_ in _python({"version": python, "torch": torch}, {})] == weights
