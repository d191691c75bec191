"""Fixtures and pieces of scripts for the audit of a loop's variables."""

import pytest
import torch.distributed as dist
from tests.support.state.scripts import Run, loop


@pytest.fixture(scope="module", autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def unsaved(name):
    return f"{name} changes during training but was not passed to Session, so a resume resets it"


COPY = "ema = copy.deepcopy(model)"
FOLLOW = "for slow, fast in zip(ema.parameters(), model.parameters()): slow.data.lerp_(fast.data, 1e-4)"
CLONES = "{name: value.clone() for name, value in model.state_dict().items()}"
SHADOW = f"""
class Average:
    def __init__(self):
        self.shadow = {CLONES}
    def update(self):
        for name, value in model.state_dict().items():
            mixed = 0.9 * self.shadow[name] + 0.1 * value
            self.shadow[name] = mixed
    def state_dict(self):
        return self.shadow
    def load_state_dict(self, state):
        self.shadow = state
ema = Average()
"""
AVERAGES = {
    "through data": (COPY, FOLLOW),
    "torch's": ("ema = torch.optim.swa_utils.AveragedModel(model)", "ema.update_parameters(model)"),
    "late": ("ema = None", f"if run.step == 15: {COPY}\nif ema:\n    {FOLLOW}"),
    "list": (
        "ema = [weight.detach().clone() for weight in model.parameters()]",
        "for slow, fast in zip(ema, model.parameters()): slow.lerp_(fast.data, 0.1)",
    ),
    "copied parameters": (
        "ema = copy.deepcopy(list(model.parameters()))",
        "for slow, fast in zip(ema, model.parameters()): slow.data = (slow.data + fast.data) / 2",
    ),
    "new dicts": (f"ema = {CLONES}", "ema = {key: (ema[key] + new) / 2 for key, new in model.state_dict().items()}"),
    "late new tensors": (
        "ema = {}",
        f"if run.step == 12: ema = {CLONES}\nfor key in ema: ema[key] = 0.9 * ema[key] + model.state_dict()[key]",
    ),
    "flat": ("ema = torch.zeros(25)", "ema = 0.9 * ema + nn.utils.parameters_to_vector(model.parameters()).detach()"),
    "object": (SHADOW, "ema.update()"),
    "a library's object": (SHADOW + "Average.__module__ = 'json'", "ema.update()"),
    "buffers": (
        "ema = nn.Module()\nema.register_buffer('center', torch.zeros(4))",
        "ema.center = ema.center + batch[0]",
    ),
}


@pytest.mark.parametrize("kind", AVERAGES)
def test_an_average_is_named_while_the_job_is_healthy(run, kind):
    assert run.attempt(loop(*AVERAGES[kind])) == [unsaved("ema")]
    assert any("add ema=" in note.get("hint", "") for note in run.notes)


@pytest.mark.parametrize("kind", ["through data", "torch's", "object", "buffers"])
def test_an_average_that_was_passed_gets_no_word(run, kind):
    script = loop(*AVERAGES[kind], extras="ema=ema")
    assert run.attempt(script, save=14, crash=18) + run.attempt(script) == []


def test_a_resume_names_what_its_save_lacks_before_the_first_step(run):
    script = loop(*AVERAGES["late"])
    run.attempt(script, save=25)
    assert run.attempt(script, crash=26) == [unsaved("ema")]


def test_a_forgotten_optimizer_is_not_named_again_for_each_weight(run):
    setup = "model.insert(0, nn.Linear(4, 4))\nother = torch.optim.Adam(model[0].parameters())"
    found = run.attempt(loop(setup, "other.step()\nother.zero_grad()\nexport = other.state_dict()"), strict=False)
    assert found == ["optimizer Adam steps but was not passed to Session, so its state is not saved"]


METER = """
class Meter:
    def __init__(self):
        self.total = self.count = 0
    def add(self, value):
        self.total += value
        self.count += 1
    def mean(self):
        return self.total / max(self.count, 1)
meter = Meter()
"""
