"""A command is recognized although it has new ports, temporary files and times, and not if anything else has changed."""

import os
import socket
import tempfile
import time
from pathlib import Path

import pytest

from zrun.spec.identity.reading import Reader
from zrun.spec.identity.values import Identity, Value
from zrun.spec.identity.variables import identifying_variables

DAY_S = 86400


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    (tmp_path / "tmp").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return tmp_path / "project"


def read(arguments, *, by_command=True, **variables):
    reader = Reader(Path.cwd(), {"TMPDIR": tempfile.gettempdir()} | variables, time.time() - 30)
    return Identity("", reader.words(arguments.split(), by_command=by_command)).with_hashed_texts("job")


def relation(before, now):
    changed = now.compare(before)
    return "different" if changed.words else "moved" if changed.has_moved else "same"


def write(name, text, *, age_s=0):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)
    for path in (name, Path(name).parent) if age_s else ():
        os.utime(path, (time.time() - age_s,) * 2)
    return name


def temporary(text, folder=None):
    handle, name = tempfile.mkstemp(dir=folder)
    os.close(handle)
    return write(name, text)


def stamp(layout, ago_s):
    return time.strftime(layout, time.localtime(time.time() - ago_s))


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        ("--lr 1", "--lr 1", "same"),
        ("--lr 1", "--lr 2", "different"),
        ("--steps 100000", "--steps 200000", "different"),
        ("--report 20000", "--report 30000", "different"),
        ("--master_port 20000", "--master_port 30000", "same"),
        ("server.port=20000", "server.port=30000", "same"),
        ("--url=tcp://gpu01:20000", "--url=tcp://gpu02:30000", "same"),
        ("--judge http://localhost:8000/v1", "--judge http://127.0.0.1:8001/v1", "same"),
        ("--judge http://small:8000/v1", "--judge http://large:8000/v1", "different"),
        ("--split train:5000", "--split train:9000", "different"),
        ("--rows 10000:20000", "--rows 20000:30000", "different"),
        ("--layers 10_20_30", "--layers 10_20_40", "different"),
        ("--seed 1234567890", "--seed 1234567891", "different"),
        ("--day 20240101", "--day 20240102", "different"),
        ("--out out/20240101-1200", "--out out/20240102-0900", "different"),
    ],
)
def test_words(before, now, expected):
    assert relation(read(before), read(now)) == expected


def test_the_machines_of_two_allocations_are_the_same():
    before = read("--master gpu01", MASTER_ADDR="gpu01")
    assert relation(before, read(f"--master {socket.gethostname()}")) == "same"
    assert relation(before, read("--master gpu02")) == "different"


def test_the_id_of_another_allocation_names_another_run():
    assert relation(read("--seed 4711", SLURM_JOB_ID="4711"), read("--seed 4712", SLURM_JOB_ID="4712")) == "different"


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize("layout", ["%Y%m%d-%H%M%S", "%Y-%m-%d/%H-%M-%S", "%m%d_%H%M", "%b%d_%H-%M-%S", "%s", "%FT%T"])
def test_only_the_time_of_the_command_may_differ(layout, by_command):
    before, now = (read(f"--out=out/{stamp(layout, ago_s)}/seed1", by_command=by_command) for ago_s in (120, 0))
    assert relation(before, now) == "moved"
    assert relation(before, read(f"--out=out/{stamp(layout, 0)}/seed2", by_command=by_command)) == "different"
    assert relation(before, read(f"--out=out/{stamp(layout, 9 * DAY_S)}/seed1", by_command=by_command)) == "different"


def test_the_result_of_a_recent_command_is_an_input():
    first, second = (f"out/{stamp('%Y%m%d-%H%M%S', ago_s)}" for ago_s in (300, 200))
    write(f"{first}/model", "one", age_s=100)
    write(f"{second}/model", "two", age_s=100)
    assert relation(read(f"--init {first}"), read(f"--init {second}")) == "different"


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        ('{"seed": 1}', '{"seed": 1}', "same"),
        ('{"seed": 1}', '{"seed": 2}', "different"),
        ('{"seed": 1, "port": 20000}', '{"seed": 1, "port": 30000}', "same"),
        ("url: tcp://a:20000\nmain_process_port: 20000", "url: tcp://b:30000\nmain_process_port: 30000", "same"),
        ("support: 20000", "support: 30000", "different"),
        ("", "", "moved"),
        ("x" * (2 << 20), "x" * (2 << 20), "same"),
        ("x" * (2 << 20), "x" * (1 << 20) + "y" + "x" * ((1 << 20) - 1), "different"),
    ],
    ids=lambda value: value[:30],
)
def test_a_temporary_file_is_its_content(before, now, expected, by_command):
    first, second = (read(f"--config {temporary(text)}", by_command=by_command) for text in (before, now))
    assert relation(first, second) == expected


def test_a_file_that_the_command_rewrites_is_its_content():
    first = read(write("config.json", "1"))
    assert relation(first, read(write("config.json", "1"))) == "same"
    assert relation(first, read(write("config.json", "2"))) == "different"
    assert relation(first, read(write("other.json", "1"))) == "moved", "results may be named after it"
    assert relation(read(temporary("1", ".")), read(temporary("1", "."))) == "same"


def test_the_projects_own_files_are_their_names():
    assert relation(read(write("a.yaml", "1", age_s=60)), read(write("b.yaml", "1", age_s=60))) == "different"


def test_a_log_is_no_input():
    with Path("train.log").open("w") as log:
        print("first", file=log, flush=True)
        first = read("--log train.log")
        print("second", file=log, flush=True)
        assert relation(first, read("--log train.log")) == "same"


def test_a_link_that_the_command_has_made_is_its_target():
    def link(fold):
        write(f"{fold}/rows", "1", age_s=60)
        Path("data").unlink(missing_ok=True)
        Path("data").symlink_to(fold)
        return read("--data data")

    assert relation(link("fold1"), link("fold1")) == "same"
    assert relation(link("fold1"), link("fold2")) == "different"


def test_folders():
    def made(text, below=""):
        folder = Path(tempfile.mkdtemp(), below)
        write(folder / "config", text)
        return read(f"--work {folder}")

    assert relation(made("1"), made("1")) == "moved"
    assert relation(made("1"), made("2")) == "different"
    assert relation(made("1", "fold1"), made("1", "fold2")) == "different"
    Path("a").mkdir()
    Path("b").mkdir()
    assert relation(read("--out a"), read("--out b")) == "different"


def test_a_pipe_equals_nothing():
    reading, writing = os.pipe()
    with os.fdopen(reading), os.fdopen(writing, "w"):
        assert relation(read(f"/dev/fd/{reading}"), read(f"/dev/fd/{reading}")) == "different"


@pytest.mark.parametrize(
    "assignment",
    [
        "TEMP=4",
        "LORA_RANK=8",
        "RANK=8",
        "FROM_SCRATCH=1",
        "HIDDEN_NODES=9",
        "ENVIRONMENT=cartpole",
        "USE_CACHE=1",
        "PAD_TOKEN=x",
        "WT_DECAY=1",
        "WINDOW=128",
        "LANG=de",
        "COLUMNS=a,b",
        "GIT_COMMIT=1",
        "LC_ALPHA=1",
        "_SEED=1",
        "NUM_HOSTS=2",
        "TOP_IP=1",
    ],
)
def test_a_variable_that_only_resembles_a_systems_counts(assignment):
    variables = dict([assignment.split("=")])
    assert identifying_variables(variables) == variables


def test_what_systems_set_does_not_count():
    given = (
        "SLURM_JOB_ID=1 ENVIRONMENT=BATCH HOSTNAME=a TMPDIR=/a TEMP=/a LANG=en_US.UTF-8 STY=1 WINDOW=0 SSH_TTY=a "
        "_MLFLOW_TELEMETRY_SESSION_ID=f60e "
        "KUBERNETES_SERVICE_HOST=a WEB_SERVICE_HOST=a WEB_SERVICE_PORT=1 WEB_PORT=a WEB_PORT_80_TCP_ADDR=a WEB_SIZE=1"
    )
    assert identifying_variables(dict(one.split("=") for one in given.split())) == {"WEB_SIZE": "1"}


def variable(name, text, nodes=""):
    value = Reader(Path.cwd(), {"SLURM_JOB_NODELIST": nodes}, time.time()).value(text, name, by_command=False)
    return Identity("", [value]).with_hashed_texts("job")


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        ("launch --ip gpu09 --lr 1", "launch --ip r1-n7 --lr 1", "same"),
        ("launch --ip gpu09 --lr 1", "launch --ip r1-n7 --lr 2", "different"),
        ("launch --ip 127.0.0.2 -m", "launch --ip 127.0.0.3 -m", "same"),
        ("gpu09 gpu10 gpu17", "r1-n7 r2-n7 big", "same"),
        ("gpu09:8,gpu10:8", "r1-n7:8,r2-n7:8", "same"),
        ("srun -w gpu[09-10,17]", "srun -w r[1-2]-n[7],big", "same"),
        ("http://gpu17:8000/v1", "http://big:8000/v1", "same"),
        ("out/gpu09", "out/r1-n7", "moved"),
        ("--server gpu09", "--server big", "different"),
        ("--server gpu11", "--server r1-n7", "different"),
        ("gpu091", "r1-n71", "different"),
    ],
)
def test_a_resubmission_may_name_its_own_nodes(before, now, expected):
    assert relation(variable("CMD", before, "gpu[09-10,17]"), variable("CMD", now, "r[1-2]-n[7],big")) == expected


@pytest.mark.parametrize(
    ("name", "before", "now", "expected"),
    [
        ("LD_LIBRARY_PATH", "/site", "/site:/site", "same"),
        ("PYTHONPATH", "src:/lib:", "src:/lib:src:/lib:", "same"),
        ("PYTHONPATH", "/a:/b", "/b:/a:/b", "different"),
        ("PYTHONPATH", "/a", "/a:/b", "different"),
        ("WIDTHS", "64:32", "64:64:32", "different"),
    ],
)
def test_a_search_path_may_repeat_its_entries(name, before, now, expected):
    assert relation(variable(name, before), variable(name, now)) == expected


def test_a_variable_that_only_an_earlier_release_has_counted_is_no_difference():
    recorded = Identity("", [], {"PALS_PMI": Value("pmix", "pmix"), "FOLD": Value("1", "1")})
    assert Identity("", []).compare(recorded).variables == ("FOLD",)
