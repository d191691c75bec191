"""The audit reads no module of another library, unless it is a copy of the model. A wrong read fails these tests."""

import shutil
import sys
from pathlib import Path
from textwrap import dedent

import pytest
import torch.distributed as dist
from tests.support.state import sleeping_engine
from tests.support.state.scripts import Run, loop

from zrun.state.audit import scan
from zrun.state.audit.variables import copies, tensors


@pytest.fixture(scope="module", autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def run(tmp_path, monkeypatch):
    """`serving` is an installed library. A read of a sleeping tensor is noted in `seen`, instead of killing pytest."""
    (folder := tmp_path / "site-packages").mkdir()
    shutil.copy(sleeping_engine.__file__, folder / "serving.py")
    monkeypatch.syspath_prepend(folder)
    run = Run(tmp_path / "run")

    def guarded(read):
        def read_if_awake(tensor, *arguments):
            if is_asleep(tensor):
                run.seen.append("read")
                tensor = tensor.new_zeros(tensor.shape)
            return read(tensor, *arguments)

        return read_if_awake

    monkeypatch.setattr(tensors, "sample_of", guarded(tensors.sample_of))
    monkeypatch.setattr(copies, "read_values", guarded(copies.read_values))
    monkeypatch.setattr(scan, "sampled_digest", guarded(scan.sampled_digest))
    yield run
    sys.modules.pop("serving", None)


def is_asleep(tensor):
    closed = [line.split()[0] for line in Path("/proc/self/maps").read_text().splitlines() if " ---" in line]
    return any(tensor.data_ptr() in range(*(int(end, 16) for end in span.split("-"))) for span in closed)


def unsaved(name):
    return f"{name} changes during training but was not passed to Session, so a resume resets it"


HOLDERS = {
    "variables": """
        served = engine.model
        weights = dict(served.named_parameters())
        layers = list(served.children())
    """,
    "wrappers": """
        class Rollout(nn.Module):
            def __init__(self):
                super().__init__()
                self.served = engine.model
        rollout = Rollout()
        listed = nn.ModuleList([engine.model])
    """,
    "the model": "model.served = [engine.model]",
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("kind", ["Packed", "Fused", "SameNames", "ReplacedLayers"])
def test_a_sleeping_engine_is_not_read(run, kind, holder):
    setup = f"import serving\nengine = serving.Engine(serving.{kind}(model))\n" + dedent(HOLDERS[holder])
    assert run.attempt(loop(setup, "engine.update()"), save=14) == []
    assert run.seen == []


def test_an_engine_in_a_saved_object_is_not_read_beside_a_copy_of_the_model(run):
    setup = """
        import serving
        class Holder:
            def state_dict(self): return {}
            def load_state_dict(self, state): pass
        holder = Holder()
        engine = serving.Engine(serving.SameNames(model))
        holder.served = engine.model
        other = copy.deepcopy(model)
    """
    run.attempt(loop(setup, extras="holder=holder"), save=4)
    assert run.seen == []


def test_a_plain_copy_of_the_model_is_read_wherever_it_is(run):
    run.attempt(loop("import serving\nengine = serving.Engine(copy.deepcopy(model))"), save=2)
    assert "read" in run.seen


CHANGE = "with torch.no_grad():\n    for weight in other.parameters(): weight.add_(1)"
CHANGE_DATA = "for weight in other.parameters(): weight.data.add_(1)"
OWN = """
class Own(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner
"""
REPORTED = {
    "average": ("other = serving.Average(model)", "other.update(model)"),
    "average beside the original": ("other = serving.Average(model, holds_original=True)", "other.update(model)"),
    "average of a part": ("other = serving.Average(model[0], holds_original=True)", "other.update(model[0])"),
    "copy of a part": ("other = serving.Average(model[0])", CHANGE),
    "the same names": ("other = serving.SameNames(model)", CHANGE),
    "the script's own": (OWN + "other = Own(nn.Linear(3, 3))", CHANGE_DATA),
    "the script's own in a library's": (OWN + "other = serving.Average(Own(nn.Linear(3, 3)))", CHANGE_DATA),
    "a library's in the script's own": (OWN + "other = Own(serving.Packed(model))", CHANGE),
    "the model's library": ("model[0].__class__ = serving.Layer\nother = serving.Packed(model)", CHANGE_DATA),
}


@pytest.mark.parametrize("kind", REPORTED)
def test_other_changing_modules_are_reported(run, kind):
    setup, step = REPORTED[kind]
    assert run.attempt(loop(f"import serving\n{setup}", step)) == [unsaved("other")]


@pytest.mark.parametrize("kind", ["Packed", "Fused"])
def test_a_module_without_the_models_names_is_not_reported(run, kind):
    assert run.attempt(loop(f"import serving\nother = serving.{kind}(model)", CHANGE)) == []
