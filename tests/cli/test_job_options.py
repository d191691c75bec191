"""`--env-file` in the commands that only read a job. `launch`, `check` and `resume` are tested with their commands."""

import shlex
import subprocess

import pytest
from ruamel.yaml import YAML

from zrun.cli.commands.job_files import drill
from zrun.cli.main import main
from zrun.core.errors import UsageError
from zrun.drill import runs


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("KEY", "restored afterwards")
    monkeypatch.delenv("KEY")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.py").touch()
    (tmp_path / ".env").write_text("RATE=1\nKEY=hunter22\n")
    (tmp_path / "job.yaml").write_text("name: b\nrun: t.py $RATE\nsecrets: [KEY]\n")


def test_a_batch_script_reads_the_file_again_only_for_its_secrets(tmp_path, capsys):
    assert main(["render", "--to", "slurm", "job.yaml"]) == 2
    assert main(["render", "--to", "slurm", "--env-file", ".env", "job.yaml"]) == 0
    script = capsys.readouterr().out
    assert shlex.join(["--env-file", str(tmp_path / ".env")]) in script
    assert "hunter22" not in script


def test_a_batch_script_carries_the_job_whatever_its_files_contain(tmp_path, capsys):
    (tmp_path / ".env").write_text(r'''TEXT="it's \\ `id` é\nEND\n#SBATCH"''' + "\nPLAIN='${HOME}\\\\'\n")
    (tmp_path / "job.yaml").write_bytes(b"name: b\r\nrun: t.py\r\nsetup: |\r\n  echo $(id) {} \\\r\n  a\r\n")
    assert main(["launch", "--dry-run", "--env-file", ".env", "job.yaml"]) == 0
    expected = capsys.readouterr().out
    assert main(["render", "--to", "slurm", "--env-file", ".env", "job.yaml"]) == 0
    script = capsys.readouterr().out.replace("--on slurm", "--dry-run")

    (tmp_path / ".env").unlink()
    (tmp_path / "job.yaml").unlink()
    assert subprocess.check_output(["bash", "-c", script], text=True) == expected


def test_a_pod_gets_the_values_but_no_secret(capsys):
    assert main(["render", "--to", "job", "--env-file", ".env", "job.yaml"]) == 0
    text = capsys.readouterr().out
    (container,) = YAML(typ="safe").load(text)["spec"]["template"]["spec"]["containers"]
    assert "RATE=1" in [*container["command"], *container.get("args", ())]
    assert "hunter22" not in text
    assert ".env" not in text


def test_a_drill_gives_the_file_to_its_launches(tmp_path, monkeypatch):
    commands = []

    def run_drill(asked, _faults):
        commands.append(shlex.join(runs._command(asked, tmp_path, [])))
        raise UsageError("enough")

    monkeypatch.setattr(drill, "_run_drill", run_drill)
    monkeypatch.setattr(drill.protection, "in_keeper", lambda work: work())
    main(["drill", "--env-file", ".env", "job.yaml"])
    assert f"--env-file {tmp_path / '.env'} " in commands[0]


def test_doctor_loads_the_job_with_the_file():
    doctor = ["doctor", "--hooks", "--env-file", ".env"]
    assert (main([*doctor[:2], "job.yaml"]), main(doctor), main([*doctor, "job.yaml"])) == (2, 2, 0)
