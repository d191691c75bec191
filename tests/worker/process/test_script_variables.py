"""Environment variables set by a script take effect for preloaded libraries."""

import json
from types import SimpleNamespace

import pytest
import torch
from tests.worker.stage import Stage

from zrun.worker.process import script_variables

LOOKS = """
import os
os.environ["OMP_NUM_THREADS"] = "2,1"
os.environ["TORCH_LOGS"] = "+dynamo"
import logging, torch
print(torch.get_num_threads(), logging.getLogger("torch._dynamo").level)
os.environ["OMP_NUM_THREADS"] = "3"
import torch
print(torch.get_num_threads())
"""


def test_what_torch_reads_as_it_is_imported_is_what_the_script_has_set(stage: Stage) -> None:
    stage.script(LOOKS)
    assert stage.run("train.py") == 0, stage.story()
    assert stage.out() == "2 10\n2\n"


def test_an_invalid_thread_count_gives_a_warning(stage: Stage) -> None:
    stage.script("import os\nos.environ['OMP_NUM_THREADS'] = 'many'\nimport torch\nprint(torch.get_num_threads())")
    assert stage.run("train.py") == 0, stage.story()
    assert stage.out() == "1\n"
    assert "could not apply" in stage.notes("warning")[0]["message"]


@pytest.mark.long
def test_what_a_standby_imports_early_finds_the_variables_of_the_script(stage: Stage) -> None:
    (stage.folder / "library.py").write_text("import os\nPLACE = os.environ.get('LIBRARY_HOME')\n")
    stage.env["PYTHONPATH"] = str(stage.folder)
    stage.script(
        """
        import os, time
        os.environ["LIBRARY_HOME"] = "mine"
        os.environ["LIBRARY_TOKEN"] = os.environ["DATABASE"] = "https://me:hidden@host"
        import library, torch
        print(library.PLACE)
        torch.optim.SGD([torch.nn.Parameter(torch.ones(1))]).step()
        time.sleep(0.5)
        """
    )
    assert stage.run("train.py") == 0, stage.story()
    learned = stage.folder / "variables-0.json"
    told = json.loads(learned.read_text())
    assert told["LIBRARY_HOME"] == "mine"
    assert not {"LIBRARY_TOKEN", "DATABASE"} & told.keys()
    assert learned.stat().st_mode & 0o777 == 0o600
    (stage.folder / "modules.json").write_text('["library"]')
    assert stage.become() == 0, stage.story()
    assert stage.out().count("mine\n") == 2


@pytest.mark.parametrize(
    ("before", "value", "warned", "applied"),
    [
        ("", "backend:cudaMallocAsync", True, False),
        ("backend:cudaMallocAsync", "backend:cudaMallocAsync", False, False),
        ("", "expandable_segments:True", False, True),
    ],
)
def test_allocator_options_set_by_the_script_are_applied_or_reported(monkeypatch, before, value, warned, applied):
    name, warnings, options = "PYTORCH_CUDA_ALLOC_CONF", [], []
    monkeypatch.setenv(name, value)
    monkeypatch.setattr(torch._C, "_accelerator_setAllocatorSettings", options.append, raising=False)
    script_variables._configure_allocator(SimpleNamespace(warn=warnings.append), {name: before})
    assert [text.endswith(f'env: {{{name}: "{value}"}}') for text in warnings] == [True] * warned
    assert options == [value] * applied
