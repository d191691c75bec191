"""A job that prepares its environment as a batch script would."""

import json
import site
import tarfile
import venv

SCRIPT = """
import json, os, sys
print(json.dumps([sys.prefix, os.environ["PRECISION"], os.environ["URL"] == "x/hunter22", os.environ["ZRUN_NAME"]]))
print(os.environ["KEY"])
if os.environ["ZRUN_ATTEMPT"] == "1":
    os.kill(os.getpid(), 9)
"""
JOB = """
name: 训练
setup: |
  source env/bin/activate
  export PRECISION=$WANTED URL=x/$KEY
run: cd src && python train.py
nproc_per_node: 1
secrets: [KEY]
"""


def test_every_attempt_runs_in_what_setup_has_prepared_and_no_secret_is_stored(make_job):
    job = make_job("train.py", nproc=1)
    venv.create(job.folder / "env")
    (packages,) = job.folder.glob("env/lib/*/site-packages")
    (packages / "torch.pth").write_text("\n".join(site.getsitepackages()))
    (job.folder / "src").mkdir()
    for name, text in {"src/train.py": SCRIPT, "job.yaml": JOB, ".env": "WANTED=bf16\nKEY=hunter22\n"}.items():
        (job.folder / name).write_text(text)
    assert job.run("--env-file", ".env") == 0, job.story()
    for attempt in (1, 2):
        first = next(line["msg"] for line in job.log_lines(attempt, 0) if line["stream"] == "stdout")
        assert json.loads(first) == [str(job.folder / "env"), "bf16", True, "训练"]
    assert not [path for path in job.run_dir.rglob("*") if path.is_file() and b"hunter22" in path.read_bytes()]

    with tarfile.open(job.folder / job.zrun("bundle", "训练").stdout.strip()) as archive:
        assert f"{job.run_dir.name}/incidents/0001/incident.json" in archive.getnames()
    assert job.zrun("rm", "训练", "--yes").returncode == 0
    assert not list(job.folder.glob("runs/*/"))


def test_the_output_of_a_failed_setup_is_in_zrun_logs(make_job):
    job = make_job("train.py", nproc=1, restart="policy: never", extra="setup: echo no such bucket >&2; exit 3\n")
    (job.folder / "train.py").touch()
    assert job.run() == 100, job.story()
    for options in ([], ["--first-error"]):
        logs = job.zrun("logs", *options)
        assert logs.returncode == 0, logs.stderr
        assert "the setup commands failed: code 3" in logs.stdout
        assert "no such bucket" in logs.stdout
