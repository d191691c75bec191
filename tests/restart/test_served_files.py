"""A restart imports edited modules from copies of their launched text, or else stops. Each attempt is a process."""

import hashlib
import json
import os
import shutil
import signal
import stat
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from zrun.core import env, sources
from zrun.core.ipc.settings import RankSettings
from zrun.restart.edits import record

RANK = Path(__file__).with_name("served_rank.py")
SCRIPT = "import model\nRATE = 1\nprint(RATE, model.RATE)\n"
RESUMES = "import os\nRESUMES = os.environ['ZRUN_ATTEMPT'] != '1'\n"


@dataclass
class Outcome:
    printed: list
    errors: str
    stop: str
    """Why the job was ended."""
    has_begun: bool


class Attempt:
    def __init__(self, folder, command, variables):
        self.folder = folder
        (folder / "notes").unlink(missing_ok=True)
        with (folder / "out").open("w") as out, (folder / "errors").open("w") as errors:
            self.process = subprocess.Popen(command, env=variables, stdout=out, stderr=errors, start_new_session=True)

    def find_stop(self):
        notes = self.folder / "notes"
        lines = notes.read_text().split("\n")[:-1] if notes.exists() else []
        return next((note["what"] for note in map(json.loads, lines) if note.get("code") == "files-edited"), "")

    def finish(self):
        """Like the coordinator, kill all processes once one of them has reported an edit."""
        try:
            while self.process.poll() is None and not self.find_stop():
                time.sleep(0.01)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        lines = (self.folder / "out").read_text().splitlines()
        return Outcome(lines[1:], (self.folder / "errors").read_text(), self.find_stop(), bool(lines))


class Job:
    def __init__(self, root):
        self.run_dir = root / "run"
        self.command = ["train.py"]
        self.attempt = 0
        self.variables = {}

    def start(self, node="a", place=0, nodes=1, run_dir=None, **settings):
        run_dir = run_dir or self.run_dir
        folder = run_dir / f"node-{node}/attempt-{self.attempt}"
        folder.mkdir(parents=True, exist_ok=True)
        settings = RankSettings(**{"requested_attempt": 1, "launched_attempt": 1, **settings})
        variables = os.environ | self.variables
        variables |= {env.RUN_DIR: str(run_dir), env.ATTEMPT_DIR: str(folder), env.SHM_DIR: str(folder)}
        variables |= {env.ATTEMPT: str(self.attempt), env.SETTINGS: settings.to_json()}
        variables |= {"GROUP_RANK": str(place), "GROUP_WORLD_SIZE": str(nodes)}
        for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"):
            variables.pop(name, None)
        return Attempt(folder, [sys.executable, "-u", str(RANK), *self.command], variables)

    def run(self, **options):
        self.attempt += 1
        return self.start(**options).finish()

    def prints(self, *lines, **options):
        outcome = self.run(**options)
        assert (outcome.printed, outcome.stop) == (list(lines), ""), outcome.errors
        return outcome

    def stops(self, why, *, has_begun=False, **options):
        outcome = self.run(**options)
        assert why in outcome.stop, outcome
        assert (outcome.has_begun, outcome.printed) == (has_begun, [])

    def list_copies(self):
        return sorted(self.run_dir.glob("modules-*/*"))


@pytest.fixture
def job(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    write("train.py", SCRIPT)
    write("model.py")
    return Job(tmp_path)


def write(name, text="RATE = 1\n"):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    os.utime(path, (time.time() - 60,) * 2)


def edit(*names):
    """Keep the length and the time, by which Python tells whether `__pycache__` is current."""
    for path in map(Path, names):
        before = path.stat()
        path.write_text(path.read_text().replace("RATE = 1", "RATE = 2"))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def move_launch_back(job, *edited):
    """Leave time between the launch, the edit of these files, and the restart."""
    for file in job.run_dir.glob(f"node-*/{record.NAME}"):
        entries = [json.loads(line) for line in file.read_text().splitlines()]
        file.write_text("".join(f"{json.dumps(entry | {'at': time.time() - 30})}\n" for entry in entries))
    for name in edited:
        os.utime(name, (time.time() - 10,) * 2)


@pytest.mark.parametrize("command", ["train.py", "../project/train.py", "-m train"])
def test_restarts_run_the_launched_text_until_a_resume(job, command):
    job.command = command.split()
    job.prints("1 1")
    edit("train.py", "model.py")
    shutil.rmtree("__pycache__")
    for _ in range(2):
        (line,) = job.prints("1 1").errors.splitlines()
        assert all(word in line for word in ("model.py", "train.py", "`zrun stop`", "`zrun resume`"))
    assert not Path("__pycache__").exists()
    # A repeated command must still see the edit.
    recorded = sources.read(sources.locate(job.run_dir, 0))
    assert len(sources.find_edited_files(recorded, sources.hash_files(recorded))) == 2

    resumed = {"requested_attempt": 4, "launched_attempt": 4}
    job.prints("2 2", **resumed)
    write("model.py", "RATE = 333\n")
    job.prints("2 2", **resumed)
    job.prints("2 333", requested_attempt=6, launched_attempt=6)
    assert {copy.parent.name for copy in job.list_copies()} == {"modules-4", "modules-6"}


def test_the_bytecode_of_the_next_experiment_is_neither_read_nor_replaced(job):
    job.prints("1 1")
    edit("model.py")
    subprocess.run([sys.executable, "-m", "compileall", "-fq", "model.py"], check=True)
    cached = {path: path.read_bytes() for path in Path("__pycache__").iterdir()}
    job.prints("1 1")
    assert cached == {path: path.read_bytes() for path in Path("__pycache__").iterdir()}


def test_a_served_package_looks_as_it_did(job):
    write("nets/__init__.py", "RATE = 1\nfrom . import layers\n")
    write(
        "nets/layers.py",
        "# coding: latin-1\r\n\f\r\nclass Layer:\r\n    def rate(self):\r\n        RATE = 1; return RATE",
    )
    write(
        "train.py",
        "import inspect, linecache, nets, os, pickle\n"
        "if not os.path.exists('../saved'): open('../saved', 'wb').write(pickle.dumps(nets.layers.Layer()))\n"
        "linecache.checkcache()\n"
        "print(nets.RATE, pickle.load(open('../saved', 'rb')).rate(), nets.__file__, nets.__path__, __file__)\n"
        "print(nets.layers.__cached__, inspect.getsource(nets.layers.Layer.rate), inspect.getsource(nets))\n"
        "RATE = 1; raise KeyError\n",
    )
    first = job.run()
    edit("train.py", "nets/__init__.py", "nets/layers.py")
    assert "RATE = 1; raise KeyError" in job.prints(*first.printed).errors
    assert first.printed[0].startswith("1 1 ")


@pytest.mark.parametrize("command", ["train.py", "-m train"])
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_get_the_same_text(job, method, command):
    job.command = command.split()
    write(
        "train.py",
        "import multiprocessing\nRATE = 1\n"
        "def work():\n    import model\n    print(RATE, model.RATE)\n"
        "if __name__ == '__main__':\n"
        "    multiprocessing.set_forkserver_preload([])\n"
        "    for _ in range(2):\n"
        f"        worker = multiprocessing.get_context({method!r}).Process(target=work)\n"
        "        worker.start(); worker.join(); steps.append(1)\n",
    )
    job.prints("1 1", "1 1")
    edit("train.py", "model.py")
    shutil.rmtree("__pycache__")
    job.prints("1 1", "1 1")


USES = {
    "run": "import runpy; runpy.run_path('model.py')",
    "loaded": "import importlib.util as u; s = u.spec_from_file_location('m', 'model.py')\n"
    "s.loader.exec_module(u.module_from_spec(s))",
    "logged": "open('model.py').read()",
    "copied": "import shutil; shutil.copy('model.py', '../backup.py')",
    "compiler-cache": "try: open('__pycache__/model.f-1.nbi')\nexcept OSError: pass",
    "moved-cache": "import model\ntry: open('../numba/project_1f/model.f-1.nbi')\nexcept OSError: pass",
    "preloaded": "import multiprocessing as m, sys; m.set_forkserver_preload(['model'])\n"
    "worker = m.get_context('forkserver').Process(target=int); worker.start(); worker.join()",
    "python": "import subprocess, sys; subprocess.run([sys.executable, '-c', 'import model'])",
    "shell": "import os; os.system('true')",
    "own-spawn": "import multiprocessing.util as u, os, sys\n"
    "os.waitpid(u.spawnv_passfds(os.fsencode(sys.executable), [sys.executable, '-c', 'import model'], []), 0)",
}


@pytest.mark.parametrize("when", ["True", "RESUMES"])
@pytest.mark.parametrize("use", USES)
def test_any_other_use_of_an_edited_module_stops_the_restart(job, use, when):
    write(
        "train.py", f"{RESUMES}if __name__ == '__main__':\n  if {when}: exec({USES[use]!r})\n  import model; print(1)"
    )
    job.prints("1")
    edit("model.py")
    job.stops("model.py was edited while the job ran, and the job ", has_begun=when == "RESUMES")


def test_a_script_that_logs_its_source_is_not_served_but_its_modules_are(job):
    write("train.py", f"open(__file__).read()\n{SCRIPT}")
    job.prints("1 1")
    edit("model.py")
    job.prints("1 1")
    edit("train.py")
    job.stops("the job reads, copies or loads train.py by its path")


@pytest.mark.long
def test_a_compiled_function_is_served(job):
    write("model.py", "RATE = 1\ndef scale(x):\n    return x * RATE\n")
    write("train.py", "import model, torch\nprint(torch.compile(model.scale, backend='eager')(torch.tensor(1)).item())")
    job.prints("1")
    edit("model.py")
    job.prints("1")


def test_a_library_that_starts_python_stops_the_restart(job):
    write("../site-packages/tool.py", "import subprocess, sys\nsubprocess.run(['env', sys.executable, '-c', '1'])\n")
    write("train.py", f"import sys; sys.path.append('../site-packages')\nimport tool\n{SCRIPT}")
    job.prints("1 1")
    edit("model.py")
    job.stops("the job starts env")


def test_a_library_may_start_other_programs_and_so_may_the_training(job):
    write(
        "../site-packages/tool.py", "import subprocess\nsubprocess.run(['true', '-I/usr/include/python3', 'python3'])\n"
    )
    write(
        "train.py",
        f"import os, sys; sys.path.append('../site-packages')\nimport tool\n{SCRIPT}steps.append(1); os.system('true')",
    )
    job.prints("1 1")
    edit("model.py")
    job.prints("1 1")


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda job: edit("settings.yaml"), "train.py were edited"),
        (lambda job: Path("model.py").unlink(), "model.py was deleted"),
        (lambda job: [copy.unlink() for copy in job.list_copies()], "no readable copy of train.py"),
        (lambda job: [copy.write_text("print(3)") for copy in job.list_copies()], "no readable copy of train.py"),
    ],
    ids=["settings", "deleted", "lost-copy", "damaged-copy"],
)
def test_nothing_is_served_unless_everything_is(job, change, why):
    write("settings.yaml")
    write("train.py", f"open('settings.yaml').read()\n{SCRIPT}")
    job.prints("1 1")
    edit("train.py")
    change(job)
    job.stops(why)


@pytest.mark.parametrize("settings", [{"capture_loop": True}, {"disable_hooks": ["served-files"]}])
def test_some_jobs_are_never_served(job, settings):
    job.prints("1 1", **settings)
    edit("model.py")
    job.stops("model.py was edited", **settings)


def test_a_file_that_is_not_compared_may_have_been_edited_too(job):
    write("../site-packages/tool.py", "open('prompt.md').read()")
    write("prompt.md")
    write("train.py", f"import sys; sys.path.append('../site-packages')\nimport tool\n{SCRIPT}")
    job.prints("1 1")
    edit("train.py")
    job.prints("1 1")
    edit("prompt.md")
    job.stops("prompt.md has changed too", has_begun=True)


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("../conf/settings.yaml", "open('../conf/settings.yaml').read()"),
        ("settings.yaml", "steps.append(1); open('settings.yaml').read()"),
        ("robot.xml", "pass"),
    ],
    ids=["outside", "after-the-set-up", "named-for-native-code"],
)
def test_so_may_a_text_file_that_is_no_input(job, name, line):
    job.command = ["train.py", "--robot=robot.xml"]
    write(name)
    write("train.py", f"{line}\n{SCRIPT}")
    job.prints("1 1")
    edit("model.py")
    job.prints("1 1")
    edit(name)
    job.stops(f"{Path(name).name} has changed too")


def test_the_files_of_a_checkpoint_elsewhere_are_no_such_edit(job):
    write("../out/epoch.txt")
    write("../out/last.pt", "\0RATE = 1")
    write(
        "train.py",
        "import os\nfor name in os.listdir('../out'): open(f'../out/{name}').read()\nsteps.append(1)\n"
        f"for name in ('epoch.txt', 'state.json'): open(f'../out/{{name}}', 'w').write('1')\n{SCRIPT}",
    )
    job.prints("1 1")
    edit("model.py", "../out/last.pt")
    job.prints("1 1")
    job.prints("1 1")


def test_workers_add_only_their_first_samples_to_the_record(job):
    for number in range(200):
        write(f"../data/{number}.txt")
    write(
        "train.py",
        "import os\nsteps.append(1)\nfor first in (0, 100):\n"
        "    if not os.fork():\n"
        "        for number in range(first, first + 100): open(f'../data/{number}.txt').close()\n"
        "        os._exit(0)\n"
        "    os.wait()\n",
    )
    job.prints()
    assert sum("/data/" in entry.get("file", "") for entry in record.read_all(job.run_dir)) == 64


def test_so_may_a_package_that_was_installed_again(job):
    write("../site-packages/tool.py")
    write("train.py", f"import sys; sys.path.append('../site-packages')\nimport tool\n{SCRIPT}")
    job.prints("1 1")
    move_launch_back(job, "../site-packages/tool.py")
    job.prints("1 1")
    edit("train.py")
    job.stops("tool.py has been installed since", has_begun=True)


@pytest.mark.parametrize("name", ["local.yaml", ".env"])
def test_so_may_new_settings_that_override_the_others(job, name):
    write("settings.yaml")
    names = ("settings.yaml", name)
    write("train.py", f"import os\nfor name in filter(os.path.exists, {names}): open(name).read()\n{SCRIPT}")
    job.prints("1 1")
    edit("train.py")
    write("settings.yaml")
    job.prints("1 1")
    write(name)
    job.stops(f"{name} has changed too", has_begun=True)


def test_so_may_settings_that_the_job_writes_back(job):
    write("settings.yaml")
    write("train.py", f"text = open('settings.yaml').read()\nopen('settings.yaml', 'w').write(text)\n{SCRIPT}")
    job.prints("1 1")
    edit("train.py", "settings.yaml")
    job.stops("settings.yaml, which the job rewrites")


def test_an_allowed_edit_runs(job):
    job.prints("1 1")
    edit("train.py")
    job.prints("2 1", allow_changed=["code"])


def test_copies_are_private_and_hold_no_declared_secret(job):
    job.variables = {"TOKEN": "swordfish"}
    write("model.py", "RATE = 1\nTOKEN = 'swordfish'\n")
    job.prints("1 1", secrets=["TOKEN"])
    (copy,) = job.list_copies()
    assert (copy.name, copy.read_text()) == (hashlib.sha256(SCRIPT.encode()).hexdigest(), SCRIPT)
    assert [stat.S_IMODE(path.stat().st_mode) for path in (copy, copy.parent)] == [0o600, 0o700]

    write("model.py", "RATE = 1  # a comment\nTOKEN = 'swordfish'\n")
    job.prints("1 1", secrets=["TOKEN"])
    edit("model.py")
    job.stops("no readable copy of model.py", secrets=["TOKEN"])


def test_a_copied_module_is_parsed_only_once_it_differs(job):
    job.prints("1 1")
    assert not any(entry.get("tree") for entry in record.read_all(job.run_dir))
    write("model.py", "RATE = 1  # a comment\n")
    assert not job.prints("1 1").errors
    edit("model.py")
    job.prints("1 1")


@pytest.mark.parametrize("is_served", [False, True])
def test_a_module_that_only_a_restart_imports_must_be_as_at_the_launch(job, is_served):
    write("train.py", f"{RESUMES}RATE = 1\nif RESUMES: import model\nprint(RATE)")
    job.prints("1")
    shutil.copytree(job.run_dir, "../before")
    if is_served:
        edit("train.py")
    job.prints("1")

    shutil.rmtree(job.run_dir)
    shutil.copytree("../before", job.run_dir)
    write("model.py", "RATE = 22\n")
    move_launch_back(job, "model.py")
    job.stops("model.py was edited while the job ran, and the restart is the first", has_begun=True)


def test_after_the_set_up_a_first_import_takes_the_file_as_without_zrun(job):
    write("train.py", f"{RESUMES}RATE = 1\nsteps.append(1)\nif RESUMES: import model; print(RATE, model.RATE)")
    job.prints()
    edit("train.py", "model.py")
    job.prints("1 2")


def test_a_new_module_that_shadows_another_stops_the_restart(job):
    job.prints("1 1")
    write("model/__init__.py", "RATE = 2\n")
    move_launch_back(job, "model/__init__.py")
    job.stops("__init__.py was edited", has_begun=True)
    edit("train.py")
    job.stops("has taken the place of the module model", has_begun=True)


def test_a_module_that_a_command_generates_at_each_start_stops_nothing(job):
    write(
        "train.py",
        "import os\nname = 'made' + os.environ['ZRUN_ATTEMPT']\n"
        "os.system(f'sleep 0.05; echo RATE = $ZRUN_ATTEMPT | tee {name}.py > built.py; rm -rf __pycache__')\n"
        "import built\nprint(built.RATE, __import__(name).RATE)",
    )
    for attempt in "123":
        job.prints(f"{attempt} {attempt}")


def test_an_edit_during_the_set_up_of_a_restart_stops_it(job):
    write("train.py", f"{RESUMES}while RESUMES and not os.path.exists('../edited'): pass\n{SCRIPT}")
    job.prints("1 1")
    job.attempt += 1
    restart = job.start()
    while not (restart.folder / "out").read_text() and restart.process.poll() is None:
        time.sleep(0.01)
    write("model.py", "RATE = 22\n")
    Path("../edited").touch()
    assert restart.finish().stop.endswith("model.py was edited while the job ran")


def test_a_slower_rank_follows_the_first(job):
    job.prints("1 1")
    edit("train.py", "model.py")
    job.prints("1 1")
    job.attempt -= 1
    job.prints("1 1")


def test_zrun_restart_serves_where_it_can_and_otherwise_takes_the_files(job):
    write("settings.yaml")
    write("train.py", f"open('settings.yaml').read()\n{SCRIPT}")
    job.prints("1 1")
    job.prints("1 1", requested_attempt=2)
    edit("train.py")
    job.prints("1 1", requested_attempt=3)
    job.prints("1 1", requested_attempt=3)
    edit("settings.yaml")
    job.stops("settings.yaml", requested_attempt=3)
    job.prints("2 1", requested_attempt=6)
    job.prints("2 1", requested_attempt=6)


def run_nodes(job, *nodes):
    job.attempt += 1
    attempts = [job.start(place=place, nodes=len(nodes), **options) for place, options in enumerate(nodes)]
    return [attempt.finish() for attempt in attempts]


def test_all_nodes_are_served_also_a_new_one(job):
    run_nodes(job, {"node": "a"}, {"node": "b"})
    edit("train.py")
    assert [outcome.printed for outcome in run_nodes(job, {"node": "a"}, {"node": "c"})] == [["1 1"]] * 2


def test_no_node_is_served_if_another_may_run_the_edit(job):
    run_nodes(job, {"node": "a"}, {"node": "b"})
    edit("train.py")
    first, _ = run_nodes(job, {"node": "a"}, {"node": "b", "requested_attempt": 2, "launched_attempt": 2})
    assert "another node takes its files as they are" in first.stop


def test_nodes_that_share_no_run_directory_stop(job):
    nodes = ({"node": "a"}, {"node": "b", "run_dir": job.run_dir.with_name("other")})
    run_nodes(job, *nodes)
    edit("train.py")
    assert all("may not share the run directory" in outcome.stop for outcome in run_nodes(job, *nodes))
