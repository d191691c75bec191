"""A script that runs in a standby sees what it saw in the first attempt. The libraries here are small stand-ins."""

import json
import subprocess
import sys

import pytest
from tests.worker.stage import Stage

from zrun.core.run_dir import NO_PRELOAD

pytestmark = pytest.mark.cold

LIBRARY = """
import os, sys
PRELOADED = "zrun.worker.startup.preload" in sys.modules and not hasattr(sys.modules["__main__"], "STARTED")
SAW = [os.environ.get("LIBRARY_HOME"), "mine" in sys.modules, "vendor" in sys.path]
os.environ["SET_BY_" + __name__.upper()] = "1"
"""
SCRIPT = """
import importlib.util, json, os, sys
STARTED = True
def look():
    return sorted({{"first", "second"}} & set(sys.modules)), sorted(n for n in os.environ if n.startswith("SET_BY"))
assert importlib.util.find_spec("first").origin.endswith("first.py")
at_start = look()
{before}
import first
{between}
import second
print(json.dumps([[first.PRELOADED, second.PRELOADED], at_start, look(), first.SAW, second.SAW]))
"""


@pytest.fixture
def job(bare: Stage) -> Stage:
    (installed := bare.folder / "site-packages").mkdir()
    for name in ("first", "second"):
        (installed / f"{name}.py").write_text(LIBRARY)
    bare.script("import sys\nassert 'second' not in sys.modules\n", "mine.py")
    bare.env["PYTHONPATH"] = str(installed)
    return bare


def restart(job: Stage, before: str = "", between: str = "", flags: tuple[str, ...] = ()) -> list[bool]:
    """Compare plain Python, a first attempt and a standby. Return which libraries the standby had preloaded."""
    job.script(SCRIPT.format(before=before, between=between))
    plain = subprocess.check_output([sys.executable, "train.py"], cwd=job.folder, env=job.variables(0))
    assert job.run("train.py") == 0, job.story()
    assert job.become(*flags) == 0, job.story()
    cold, warm = map(json.loads, job.out().splitlines())
    assert cold == json.loads(plain)
    assert warm[1:] == cold[1:]
    return warm[0]


SET = "os.environ['LIBRARY_HOME'] = 'here'"


@pytest.mark.parametrize(
    ("before", "between", "preloaded"),
    [
        ("import argparse", "import logging", [True, True]),
        (SET, "del os.environ['LIBRARY_HOME']", [True, True]),
        ("", SET, [True, True]),
        ("import mine", "", [False, False]),  # it looks at sys.modules
        ("", "import mine", [True, False]),
        ("", "sys.path.append('vendor')", [True, False]),
        ("", "sys.modules['flash_attn'] = None", [True, False]),
        ("import ctypes; ctypes.CDLL('libm.so.6')", "", [False, False]),
        ("", "os.environ['HF_TOKEN'] = 'hf_unguessable'", [True, False]),
    ],
)
def test_a_standby_preloads_only_what_the_script_cannot_have_influenced(job, before, between, preloaded):
    assert restart(job, before, between) == preloaded
    assert job.notes("warning") == []
    record = job.folder / "imports-0.json"
    assert "hf_unguessable" not in record.read_text()
    assert record.stat().st_mode & 0o777 == 0o600


PROJECT = """
import json
STARTED = True
{entry}
import training
print(json.dumps(training.report()))
"""
TRAINING = """
import first
{between}
import second
def report():
    import logging, os, random, sys
    return [[first.PRELOADED, second.PRELOADED], second.FOUND]
first.LIMIT = "patched after the imports"
"""
SECOND = """
import first, logging, random
FOUND = [first.LIMIT, os.environ.get("MODE"), "vendor" in sys.path, logging.root.level, random.getstate()[1][1] == SEEDED]
"""
HELPERS = """
import first
def patch(function=None):
    first.LIMIT = 2
    return function
if __name__ == "__main__":
    patch()
"""
ORDINARY = """
import helpers, logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
logger = logging.getLogger(__name__)
try:
    import absent
except ImportError:
    absent = None
if TYPE_CHECKING:
    import second
@dataclass
class Settings:
    sizes: list = field(default_factory=list)
"""


def write_project(job: Stage, entry: str = "", between: str = "") -> None:
    """The script imports a module of the project, which imports both libraries. The second looks at the first."""
    (job.folder / "site-packages/first.py").write_text(f"{LIBRARY}LIMIT = 1")
    seeded = "import random\nSEEDED = random.Random(7).getstate()[1][1]"
    (job.folder / "site-packages/second.py").write_text(LIBRARY + seeded + SECOND)
    job.script(HELPERS, "helpers.py")
    job.script("import first\nfirst.LIMIT = 2", "patches.py")
    job.script("import first\nfirst.LIMIT = 2\nimport absent", "failing.py")
    job.script(TRAINING.format(between=between), "training.py")
    job.script(PROJECT.format(entry=entry))


@pytest.mark.parametrize(
    ("entry", "between", "preloaded"),
    [
        ("", "", [True, True]),
        ("", ORDINARY, [True, True]),
        ("", "first.LIMIT = 2", [True, False]),
        ("", "import patches", [True, False]),
        ("", "try:\n    import failing\nexcept ImportError:\n    pass", [True, False]),
        ("", "import helpers\nPATCHED = helpers.patch()", [True, False]),
        ("", "import helpers\n@helpers.patch\ndef forward(): ...", [True, False]),
        ("", "import os\nos.environ['MODE'] = 'offline'", [True, False]),
        ("", "import sys\nsys.path.append('vendor')", [True, False]),
        ("", "import random\nrandom.seed(7)", [True, False]),
        ("", "import logging\nlogging.basicConfig(level=10)", [True, False]),
        ("import helpers\nhelpers.patch()", "", [True, False]),
        ("import first\nfirst.LIMIT = 2", "", [True, False]),
    ],
)
def test_the_imports_of_a_projects_modules_are_preloaded_while_its_code_is_plain(job, entry, between, preloaded):
    write_project(job, entry, between)
    assert job.run("train.py") == 0, job.story()
    assert job.become() == 0, job.story()
    assert job.become() == 0, job.story()
    cold, *restarts = map(json.loads, job.out().splitlines())
    assert restarts == [[preloaded, cold[1]]] * 2
    assert job.notes("warning") == []


@pytest.mark.parametrize("is_standby_ready", [False, True])
def test_a_patch_that_an_edit_adds_to_a_projects_module_comes_before_the_next_import(job, is_standby_ready):
    def edit():
        job.script(HELPERS + "patch()", "helpers.py")

    write_project(job, between="import helpers")
    assert job.run("train.py") == 0, job.story()
    if not is_standby_ready:
        edit()
    assert job.become(when_ready=edit if is_standby_ready else None) == 0, job.story()
    assert [json.loads(line)[1][0] for line in job.out().splitlines()] == [1, 2]


def test_a_standby_does_not_run_a_projects_module_whose_import_has_failed(job):
    write_project(job, between="try:\n    import optional\nexcept ImportError:\n    pass")
    (source := job.folder / "source").mkdir()
    (source / "optional.py").write_text("LOG = open('ran', 'a').write('x')\nimport absent")
    job.env["PYTHONPATH"] += f":{source}"
    assert job.run("train.py") == 0, job.story()
    assert job.become() == 0, job.story()
    assert (job.folder / "ran").read_text() == "xx"
    assert json.loads(job.out().splitlines()[-1])[0] == [True, True]


def test_a_record_of_an_earlier_release_allows_no_imports_of_a_projects_modules(job):
    write_project(job, entry="import first")
    assert job.run("train.py") == 0, job.story()
    record = json.loads((job.folder / "imports-0.json").read_text())
    del record["executed"]
    (job.folder / "imports-0.json").write_text(json.dumps(record))
    assert job.become() == 0, job.story()
    assert json.loads(job.out().splitlines()[-1])[0] == [True, False]


def test_the_imports_of_a_package_that_runs_with_m_are_preloaded(job):
    write_project(job)
    (package := job.folder / "project").mkdir()
    (package / "__init__.py").write_text("import first")
    (job.folder / "train.py").rename(package / "train.py")
    assert job.run("-m", "project.train") == 0, job.story()
    assert job.become(arguments=("-m", "project.train")) == 0, job.story()
    assert json.loads(job.out().splitlines()[-1])[0] == [True, True]


def test_a_standby_without_a_head_start_leaves_the_imports_to_the_rank(job):
    assert restart(job, flags=(NO_PRELOAD,)) == [False, False]


def test_a_standby_that_other_nodes_wait_for_leaves_the_imports_to_the_rank(job):
    job.env["GROUP_WORLD_SIZE"] = "2"
    assert restart(job) == [False, False]


def test_the_collector_rests_during_a_standbys_imports_and_runs_for_the_script(job):
    (job.folder / "site-packages/first.py").write_text("import gc\nCOLLECTING = gc.isenabled()")
    job.script("import first, gc\nprint(first.COLLECTING, gc.isenabled())")
    assert job.run("train.py") == 0, job.story()
    assert job.become() == 0, job.story()
    assert job.out().splitlines() == ["True True", "False True"]


@pytest.mark.parametrize(
    ("value", "is_visited"),
    [
        ("[]", False),
        ("open('library.log', 'a')", True),
        pytest.param("__import__('torch').nn.LayerNorm(2)", True, marks=[pytest.mark.long, pytest.mark.cold]),
    ],
)
def test_collections_skip_a_standbys_imports_unless_zrun_must_find_an_object_of_theirs(job, value, is_visited):
    (job.folder / "site-packages/first.py").write_text(f"import gc\nPRELOADED = not gc.isenabled()\nVALUE = {value}")
    job.script("import first, gc\nprint(first.PRELOADED, any(one is first.VALUE for one in gc.get_objects()))")
    assert job.run("train.py") == 0, job.story()
    assert job.become() == 0, job.story()
    assert job.out().splitlines() == ["False True", f"True {is_visited}"]


FINALIZED = """
import os
class Writer:
    def __del__(self, write=os.write):
        write(1, b"finalized\\n")
WRITER = Writer()
WRITER.cycle = WRITER
"""


def test_the_objects_of_a_standbys_imports_are_finalized_at_exit(job):
    (job.folder / "site-packages/first.py").write_text(FINALIZED)
    job.script("import first")
    assert job.run("train.py") == 0, job.story()
    assert job.become() == 0, job.story()
    assert job.out().splitlines() == ["finalized", "finalized"]


def test_a_script_that_begins_differently_this_time_starts_over_without_the_preloaded_modules(job):
    job.script(SCRIPT.format(before="", between=""))
    assert job.run("train.py") == 0
    job.script(SCRIPT.format(before=SET, between=""))
    assert job.become() == 0, job.story()
    preloaded, _, _, first, _ = json.loads(job.out().splitlines()[-1])
    assert (preloaded, first[0]) == ([False, False], "here")
    assert "starts over" in job.notes("warning")[0]["message"]


def test_a_variable_that_changes_after_the_first_import_is_named_if_a_library_has_read_it(job):
    step = (
        "from zrun.watch.steps.training import training_of\nfrom zrun.watch.rank.context import current_rank\n"
        "for n in (1, 2): training_of(current_rank()).count_step(n)\n"
    )
    between = "os.environ['LIBRARY_HOME'] = os.environ['UNREAD'] = str(os.getpid())"
    job.script(SCRIPT.format(before="", between=between) + step)
    assert job.run("train.py") == 0
    assert job.become() == 0, job.story()
    (warning,) = job.notes("warning")
    assert "the script sets LIBRARY_HOME differently" in warning["message"]


def test_a_library_that_draws_random_numbers_at_import_is_left_out(job):
    (job.folder / "site-packages/second.py").write_text(f"{LIBRARY}\nimport random\nrandom.random()")
    job.script(SCRIPT.format(before="", between=""))
    assert job.run("train.py") == 0
    with pytest.raises(AssertionError, match="leave out second"):
        job.become()
    (job.folder / "modules-left-out.txt").write_text("second")
    assert job.become() == 0, job.story()
    assert json.loads(job.out().splitlines()[-1])[0] == [True, False]


def as_numpy(job: Stage, library: str = "") -> None:
    """A script that imports a folder of its own, and then a stand-in for NumPy."""
    (job.folder / "site-packages/numpy.py").write_text(LIBRARY + library)
    job.script(SCRIPT.format(before="from tools import setup", between="").replace("first", "numpy"))
    (job.folder / "tools").mkdir()
    job.script(f"import os\n{SET}\n", "tools/setup.py")


def test_numpy_is_preloaded_after_the_users_modules_with_the_variables_that_they_set(job):
    as_numpy(job)
    assert job.run("train.py") == 0, job.story()
    assert job.become() == 0, job.story()
    cold, warm = map(json.loads, job.out().splitlines())
    assert (warm[0], warm[3][0]) == ([True, False], "here")
    assert warm[1:] == cold[1:]
    assert job.notes("warning") == []


def test_a_library_that_imports_one_of_the_users_modules_is_left_out(job):
    as_numpy(job, "try:\n    import tools\nexcept ImportError:\n    pass\n")
    assert job.run("train.py") == 0, job.story()
    with pytest.raises(AssertionError, match="leave out numpy"):
        job.become()


def test_only_what_an_installer_put_into_a_folder_counts_as_installed(job):
    target = (job.folder / "site-packages").rename(job.folder / "target")
    (target / "first-1.0.dist-info").mkdir()
    (target / "first-1.0.dist-info/RECORD").write_text("first.py,sha256=x,1\nfirst-1.0.dist-info/RECORD,,\n")
    job.env["PYTHONPATH"] = str(target)
    assert restart(job) == [True, False]


TRAINS = """
import json, os, random, sys, time
at_start = sorted({"torch", "numpy", "sympy"} & set(sys.modules))
os.environ["OMP_NUM_THREADS"] = "2"
imported = []
sys.addaudithook(lambda event, args: event == "import" and imported.append(args[0]))
import mine
import numpy, torch
weights = torch.nn.Parameter(torch.rand(1))
optimizer = torch.optim.SGD([weights])
for _ in range(2):
    optimizer.step()
preloaded = not {"torch._C", "torch._dynamo.config"} & set(imported)
seen = [at_start, torch.get_num_threads(), weights.item(), random.random(), numpy.random.rand(), dict(os.environ)]
with open("seen", "a") as file:
    print(json.dumps([preloaded, seen]), file=file)
"""


def test_torch_is_preloaded_instrumented_and_seeded_as_in_the_first_attempt(stage: Stage) -> None:
    stage.script("", "mine.py")
    stage.script(TRAINS)
    assert stage.run("train.py") == 0, stage.story()
    assert stage.become() == 0, stage.story()
    cold, warm = map(json.loads, (stage.folder / "seen").read_text().splitlines())
    assert (cold[0], warm[0]) == (False, True)
    assert cold[1][:2] == [[], 2]
    assert warm[1] == cold[1]
    assert stage.heartbeat().read().completed_step >= 2
    assert stage.notes("warning") == []
