"""What people type first: wrappers, redirections, .env files and names in their own script."""

import re

import pytest

from zrun.core.errors import SpecError, UsageError
from zrun.core.ids import JOB_ID, dns_label, new_job_id
from zrun.spec.field_types.values import JOB_NAME
from zrun.spec.from_command import job_file_for
from zrun.spec.load import load_job
from zrun.spec.syntax.env_file import read_env_files
from zrun.spec.write import to_yaml


@pytest.fixture
def load(tmp_path):
    def load(text, **options):
        (tmp_path / "job.yaml").write_text(text if "name:" in text else f"name: a\n{text}\n")
        return load_job(tmp_path / "job.yaml", caller_env={}, **options)

    return load


@pytest.mark.parametrize(
    ("command", "setup", "run"),
    [
        ("uv run t.py --extra x", "uv run", ["t.py", "--extra", "x"]),
        ("uv run --frozen -p 3.12 -m pkg.t", "uv run --frozen -p 3.12", ["-m", "pkg.t"]),
        ("conda run -n ml --no-capture-output python -u t.py", "conda run -n ml --no-capture-output", ["t.py"]),
        ("poetry run -- torchrun t.py", "poetry run", ["t.py"]),
    ],
)
def test_a_wrapper_moves_to_setup_and_the_resolved_file_means_the_same(load, command, setup, run):
    spec = load(f"run: {command}")
    assert (spec.setup, spec.run) == (f"zrun_enter {setup}", run)
    assert load(to_yaml(spec)) == spec


def test_cd_adds_to_workdir_and_leaves_python_where_it_was(load, tmp_path, monkeypatch):
    spec = load("workdir: w\npython: env/bin/python\nrun: cd a && cd b && python t.py")
    assert (spec.workdir, spec.python, spec.run) == (f"{tmp_path}/w/a/b", f"{tmp_path}/w/env/bin/python", ["t.py"])
    monkeypatch.chdir(tmp_path)
    spec = load(job_file_for("cd src && uv run t.py", "a", tmp_path, print))
    assert (spec.workdir, spec.setup, spec.run) == (f"{tmp_path}/src", "zrun_enter uv run", ["t.py"])


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("run: t.py 2>&1 | tee log", "`zrun logs JOB` prints it"),
        ("run: t.py &", "--detach"),
        ("run: source env/bin/activate && python t.py", "put earlier commands in setup"),
        ("run: uv run --with rich t.py", "uv add"),
        ("run: conda run --cwd src t.py", "cd DIR &&"),
        (
            "run: srun -N2 uv run torchrun --nproc-per-node 2 t.py",
            "run: uv run torchrun --nproc-per-node 2 t.py  # and give -N2 as",
        ),
        ("run: t.py\nrestart: {max_restarts: unlimited}", "try: 1000000"),
        ("run: t.py\ncheckpoint: {keep: all}", "try: 1000000"),
        ("run: t.py\npartition: gpu", "use slurm.partition"),
        ("run: t.py\ncpus_per_task: 8", "use resources.cpus"),
    ],
)
def test_a_hint_keeps_what_was_meant(load, text, advice):
    with pytest.raises(SpecError) as raised:
        load(text)
    assert advice in "".join(raised.value.problems)


def test_checkpoints_can_be_switched_off_as_suggested_and_a_wildcard_gets_a_notice(load):
    with pytest.raises(SpecError) as raised:
        load("run: t.py\ncheckpoint: off")
    notices = []
    spec = load("run: t.py *.txt '*.csv'\n" + raised.value.problems[0].partition("try: ")[2], notify=notices.append)
    assert (spec.checkpoint.every_s, spec.checkpoint.initial) == (365 * 86400, False)
    assert [notice.split()[0] for notice in notices] == ["'*.txt'"]


def test_an_env_file_acts_like_e_but_its_secrets_are_not_stored(load, tmp_path):
    (file := tmp_path / ".env").write_text(
        "\ufeff# c\r\nexport A=1 # c\r\nB=\"${A} x\"\nC='${A}'\nKEY=hunter22\nD=file\n"
    )
    spec = load("run: t.py $A\nsecrets: [KEY]\nenv: {A: 0}", env_file=read_env_files([file], {}), env=["D=option"])
    assert (spec.env, spec.run) == ({"A": "1", "B": "1 x", "C": "${A}", "D": "option"}, ["t.py", "1"])
    for wrong in ("hunter22 and more", "hunter22", "B='hunter22"):
        file.write_text(f"A=1\n\n{wrong}\n")
        with pytest.raises(UsageError, match=r"\.env:3: expected NAME=VALUE$"):
            read_env_files([file], {})


def test_names_in_any_script_get_distinct_ascii_ids(load):
    names = ["训练", "测试", "обучение-1", "प्रशिक्षण", "größe", "grosse", "é" * 63]
    for name in names:
        assert load(f"name: {name}\nrun: t.py\n").name == name
        assert re.search(JOB_NAME.schema()["pattern"], name)
        assert JOB_ID.fullmatch(new_job_id(name))
        assert dns_label(dns_label(name)) == dns_label(name)
    assert len(set(map(dns_label, names))) == len(names)
    for name in ("a\u202eb", "a\u00a0b", "训/练", "\u0301a", "𠀀" * 60):
        with pytest.raises(SpecError):
            load(f"name: {name}\nrun: t.py\n")
