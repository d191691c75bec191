"""The resume audit, through real Sessions in this process."""

import copy
import io
import logging
import random
import types
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from tests.support.state import captured
from torch import nn
from torch.nn.utils import prune
from torch.optim import lr_scheduler
from torch.utils.data import Subset, WeightedRandomSampler

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.ipc.events import RankEventReader, RankEventWriter
from zrun.core.ipc.settings import RankSettings
from zrun.restart.verify import loop_measures
from zrun.watch.rank import context
from zrun.worker import Loader, Session


@pytest.fixture(scope="module", autouse=True)
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.fixture
def attempt(tmp_path, monkeypatch, request):
    """`attempt(step, **objects)` runs the job's next attempt; returns its risks and warnings as text."""
    monkeypatch.setenv("ZRUN_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("ZRUN_CHECKPOINT_DIR", str(tmp_path / "checkpoints"))
    monkeypatch.setenv("ZRUN_RESUME_STEP", "0")
    numbers = iter(range(1, 10))

    def run(step, *, total=6, until=None, settings=None, **objects):
        number = next(numbers)
        notes = tmp_path / f"notes-{number}"
        writer = RankEventWriter(notes, None)
        request.addfinalizer(writer.forget)
        options = RankSettings(**{"save_every_steps": 3, **(settings or {})})
        monkeypatch.setattr(context, "_here", [context.RankContext(0, 1, number, options, event_writer=writer)])
        with Session(**objects) as session:
            for batch in session.steps(total=total):
                step(session, batch)
                if session.step == until:
                    break
        found = [note for note in RankEventReader(notes).read() if "what" in note or "message" in note]
        return [note.get("message") or f"{note['code']}: {note['what']}" for note in found]

    return run


class Noise:
    scale = 0.1

    def __init__(self):
        self.random = random.Random(0)

    def __call__(self, x):
        return x + self.scale * self.random.random()


class Rows(torch.utils.data.Dataset):
    augment = True

    def __init__(self):
        self.transforms = [Noise()]
        self.labels = np.zeros(100)
        self.file, self.shard, self.memo = None, -1, {}

    def __len__(self):
        return 100

    def __getitem__(self, index):
        self.file, self.shard = io.BytesIO(), index // 10
        self.memo[index] = torch.full((3,), index / 100)
        return self.transforms[0](self.memo[index])


class Net(nn.Sequential):
    zrun_transient = ("calls",)

    def __init__(self):
        super().__init__(nn.Linear(3, 3), nn.Dropout(), nn.Linear(3, 1))
        self.calls = self._count = 0
        self.center, self.history, self.dice = torch.zeros(3), [], torch.Generator()
        self.options = types.SimpleNamespace(temperature=1.0, limit=float("nan"))
        self.gain = torch.zeros(())
        self.teachers = [nn.Linear(3, 3)]
        self.weights, self.log = list(self.parameters()), logging.getLogger("net")

    def forward(self, x):
        self.calls += 1
        self.last_input = x
        self.gain.fill_(x.mean())
        return super().forward(x * self.gain)


class Meter:
    def __init__(self):
        self.saved = self.forgotten = 0

    def state_dict(self):
        return {"saved": self.saved}

    def load_state_dict(self, state):
        self.__dict__.update(state)


class Script:
    """An untidy but correct script. `change(script)` runs in step 2."""

    def __init__(self, change=None):
        torch.manual_seed(0)
        self.change, self.net, self.rows, self.meter = change, Net(), Rows(), Meter()
        self.optimizer = torch.optim.Adam(self.net.parameters())
        stages = [lr_scheduler.LinearLR(self.optimizer), lr_scheduler.CosineAnnealingLR(self.optimizer, 9)]
        self.scheduler = lr_scheduler.SequentialLR(self.optimizer, stages, [2])
        self.sampler = WeightedRandomSampler(torch.ones(50), 12)
        self.objects = {"model": self.net, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.objects["meter"] = self.meter
        self.objects["data"] = Loader(Subset(self.rows, range(50)), global_batch=4, sampler=self.sampler)

    def step(self, run, batch):
        if run.step == 2 and self.change:
            self.change(self)
        self.net(batch).sum().backward()
        self.optimizer.step()
        self.scheduler.step()
        self.net.zero_grad()
        self.meter.saved += 1
        self.sampler.weights[run.step] += 1


def linear_probe(script):
    script.probe = torch.optim.Adam(copy.deepcopy(script.net[0]).parameters())
    script.probe.step()


CHANGES = {
    "state-not-saved: model._count ": lambda s: setattr(s.net, "_count", 1),
    "state-not-saved: model.stage ": lambda s: setattr(s.net, "stage", 2),
    "state-not-saved: model.1.p ": lambda s: setattr(s.net[1], "p", 0.1),
    "state-not-saved: model.center ": lambda s: s.net.center.data.add_(1),
    "state-not-saved: model.history ": lambda s: s.net.history.append(Noise()),
    "state-not-saved: model.dice ": lambda s: torch.rand(1, generator=s.net.dice),
    "state-not-saved: model.options.temperature ": lambda s: setattr(s.net.options, "temperature", 2.0),
    "state-not-saved: model.teachers[0].parameters() ": lambda s: s.net.teachers[0].reset_parameters(),
    "state-not-saved: model.0.forward_hooks ": lambda s: s.net[0].register_forward_hook(lambda *_: None),
    "state-not-saved: meter.forgotten ": lambda s: setattr(s.meter, "forgotten", 1),
    "state-not-saved: optimizer.warm ": lambda s: setattr(s.optimizer, "warm", True),
    "state-not-saved: dataset.dataset.augment ": lambda s: setattr(s.rows, "augment", False),
    "state-not-saved: dataset.dataset.labels ": lambda s: s.rows.labels.fill(1),
    "state-not-saved: dataset.dataset.transforms[0].scale ": lambda s: setattr(s.rows.transforms[0], "scale", 0),
    "(model.0.weight, model.0.weight_orig)": lambda s: prune.l1_unstructured(s.net[0], "weight", 0.5),
    "model-changed: the model's structure changed during training (model.3)": lambda s: s.net.append(nn.ReLU()),
    "optimizer-not-saved: optimizer SGD ": lambda s: setattr(s, "optimizer", torch.optim.SGD(s.net.parameters())),
    "scheduler-not-saved: scheduler StepLR ": lambda s: setattr(s, "scheduler", lr_scheduler.StepLR(s.optimizer, 2)),
}


@pytest.mark.parametrize("expected", CHANGES)
def test_a_change_that_a_resume_would_lose_is_named_once(attempt, expected):
    script = Script(CHANGES[expected])
    (found,) = attempt(script.step, **script.objects)
    assert expected in found


def test_a_correct_script_has_no_risks_before_or_after_a_resume(attempt):
    first, second = Script(linear_probe), Script(linear_probe)
    original = lr_scheduler.LRScheduler.step
    assert attempt(first.step, until=5, **first.objects) == []
    assert attempt(second.step, **second.objects) == []
    assert second.net.calls == 3
    assert lr_scheduler.LRScheduler.step is original
    assert not second.net._forward_pre_hooks


@pytest.mark.parametrize("case", captured.CASES)
def test_state_that_is_saved_is_no_risk(attempt, case):
    train_state = captured.build(case)
    assert (
        attempt(lambda _, step: captured.train(train_state, [step]), **train_state.models, **train_state.optimizers)
        == []
    )


def test_unsavable_state_is_reported_after_the_first_step(attempt):
    script = Script()

    def step(run, batch):
        script.step(run, batch)
        script.optimizer.state[script.net[0].weight]["basis"] = Noise()

    with pytest.raises(ResumeRiskError, match=r"optimizer/model/0\.weight/basis is a .*Noise"):
        attempt(step, settings={"strict": True}, **script.objects)
    assert script.net.calls == 1


def test_an_unsavable_state_dict_entry_does_not_fail_the_save(attempt):
    model = nn.Linear(1, 1)
    model.register_state_dict_post_hook(lambda _, state, *__: state.update(config=Noise()))
    (found,) = attempt(lambda *_: None, model=model)
    assert found.startswith("state-unsavable: left out of checkpoints: model/config is a")


@pytest.mark.parametrize(
    ("flaw", "expected"),
    [
        ("read ahead", ["batch-differs: the batch passed to the model in step 4"]),
        ("loss weight", ["loss-differs: the reported loss in step 4"]),
        ("decay", ["learning-rate-differs: the learning rate in step 4"]),
        ("rounding", []),
    ],
)
def test_a_repeated_step_is_compared_with_the_previous_attempt(attempt, flaw, expected):
    torch.compiler.reset()  # model inputs are not observed in a process that compiles

    def launch(until):
        model = nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters())
        drawn = [torch.zeros(4, 3)]

        def step(run, _):
            drawn.append(torch.randn(4, 3))
            loss = model(drawn[-2 if flaw == "read ahead" else -1]).square().mean()
            run.report(loss=loss * (1 + len(drawn) * (1 if flaw == "loss weight" else 1e-6)))
            if flaw == "decay":
                optimizer.param_groups[0]["lr"] = 1 / len(drawn)

        return attempt(step, until=until, settings={"on_bad_loss": "stop"}, model=model, optimizer=optimizer)

    assert launch(5) == []
    assert [text.partition(" differs from")[0] for text in launch(None)] == expected


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_scaler_that_starts_afresh_is_reported(attempt, monkeypatch, is_saved):
    def launch(until):
        model = nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters())
        scaler = torch.amp.GradScaler("cpu")
        monkeypatch.setattr(loop_measures, "used_scalers", lambda: [scaler])  # this process has no hooks

        def step(*_):
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(3)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()

        risks = attempt(step, until=until, model=model, optimizer=optimizer, scaler=scaler if is_saved else None)
        return [text for text in risks if text.startswith("optimizer-differs")]

    assert launch(5) == []
    lost = ["optimizer-differs: after the resume, the loss scaler's state is not as before"]
    assert launch(None) == ([] if is_saved else lost)


@pytest.mark.parametrize("load", [partial(Loader, global_batch=2), torch.utils.data.DataLoader])
def test_a_stream_that_gives_other_samples_is_named(attempt, load):
    class Shards(torch.utils.data.IterableDataset):
        offset = 0

        def __iter__(self):
            return self.stream(0, 0)

        def stream(self, epoch, start):
            return iter(range(Shards.offset + start, 100))

    assert attempt(lambda *_: None, until=5, data=load(Shards())) == []
    Shards.offset = 1
    found = attempt(lambda *_: None, data=load(Shards()))
    assert found
    assert all(text.startswith("batch-differs: after the resume, the stream Shards yields") for text in found)


def test_a_quarantined_batch_is_no_risk(attempt):
    first, second = Script(), Script()
    attempt(first.step, until=5, **first.objects)
    skipped = str(first.objects["data"].batch_id(4))
    assert attempt(second.step, settings={"quarantined": [skipped]}, **second.objects) == []
    assert second.objects["data"].done == 7


@pytest.mark.parametrize(
    "target",
    [
        "state.audit.changes.Scan",
        "state.audit.changes.Changes.check",
        "state.audit.unregistered.Unregistered._observe",
        "state.audit.unregistered.Unregistered.check",
        "state.audit.inputs.leaves",
        "restart.verify.step_recorder.StepRecorder.add",
    ],
)
@pytest.mark.disables_hooks
def test_an_error_in_a_check_costs_one_warning(attempt, monkeypatch, target):
    monkeypatch.setattr(f"zrun.{target}", lambda *_: 1 / 0)
    script = Script()
    (warning,) = attempt(script.step, **script.objects)
    assert "was disabled after an error (ZeroDivisionError" in warning
    assert script.net.calls == 6


def stock_training(attempt, model, loss, make_optimizer=torch.optim.AdamW, until=None):
    optimizer = make_optimizer(model.parameters())
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer)
    scaler = torch.amp.GradScaler("cpu")

    def step(run, _):
        scaler.scale(loss(model.train())).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step(1.0)
        optimizer.zero_grad()
        if run.step % 3 == 0:
            with torch.no_grad():
                loss(model.eval())

    return attempt(step, until=until, model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler)


@pytest.mark.filterwarnings("ignore:.*weight_norm")
def test_torch_layers_with_derived_attributes_have_no_risks(attempt):
    norms = [nn.utils.spectral_norm, nn.utils.weight_norm, nn.utils.parametrizations.spectral_norm]
    norms.append(partial(prune.random_unstructured, name="weight", amount=0.5))
    layers = [norm(nn.Linear(4, 4)) for norm in norms]
    model = nn.Sequential(*layers, nn.TransformerEncoderLayer(4, 2, 4), nn.LSTM(4, 4))
    assert stock_training(attempt, model, lambda m: m(torch.randn(2, 4))[0].sum()) == []


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning")
@pytest.mark.parametrize("strategy", ["zero1", "fsdp"])
def test_distributed_wrappers_have_no_risks(attempt, strategy):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model, optimizer = nn.Sequential(captured.Centered(), nn.Linear(3, 3)), torch.optim.AdamW
    if strategy == "fsdp":
        fully_shard(model[0])
        fully_shard(model)
    else:
        model = nn.parallel.DistributedDataParallel(model)
        optimizer = partial(ZeroRedundancyOptimizer, optimizer_class=optimizer)
    assert stock_training(attempt, model, lambda m: m(torch.randn(2, 3)).sum(), optimizer) == []


@pytest.mark.extended
@pytest.mark.parametrize("how", ["wrapper", "inner model", "in place", "function"])
def test_compiled_models_have_no_risks_and_compile_once(attempt, how):
    graphs = []
    options = {"fullgraph": True, "backend": lambda graph, _: graphs.append(graph) or graph}
    torch.compiler.reset()

    class Model(nn.Linear):
        def forward(self, x):
            return super().forward(x).relu()

    forward = model = Model(3, 3)
    if how == "in place":
        model.compile(**options)
    else:
        forward = torch.compile((lambda x: model(x) + 1) if how == "function" else model, **options)
    given = forward if how == "wrapper" else model
    assert attempt(lambda *_: forward(torch.randn(2, 3)).sum().backward(), model=given) == []
    assert len(graphs) == 1


@pytest.mark.extended
@pytest.mark.parametrize("family", ["gpt2", "llama", "bert"])
def test_hugging_face_models_have_no_risks(attempt, family):
    from transformers import AutoConfig, AutoModelForCausalLM

    def loss(model):
        tokens = torch.randint(32, (2, 8))
        if not model.training:
            model.generate(tokens, max_new_tokens=2, pad_token_id=0)
        return model(input_ids=tokens, labels=tokens, output_hidden_states=True).loss

    sizes = {"vocab_size": 32, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    for until in (5, None):
        config = AutoConfig.for_model(family, intermediate_size=8, is_decoder=True, **sizes)
        assert stock_training(attempt, AutoModelForCausalLM.from_config(config), loss, until=until) == []
