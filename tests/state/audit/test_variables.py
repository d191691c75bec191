"""State in the loop's variables that a Session lacks. All these jobs are strict, and none may end for a finding."""

import gc
import sys

import pytest
from tests.support.state.scripts import loop
from tests.support.state.variables import CLONES, COPY, FOLLOW, METER, process_group, run, unsaved

__all__ = ["process_group", "run"]


def lost(name, saved, now):
    return f"the counter {name} was {saved} at the save, and is {now} after the resume"


def reset(name, saved, initial):
    return f"{name} was {saved} at the save, and is {initial} again after the resume"


HARMLESS = {
    "frozen encoder": ("encoder = nn.BatchNorm1d(4).requires_grad_(False)", "features = encoder(batch)"),
    "views": ("head = model[1]\nwrapper = nn.Sequential(model)\nweights = model.state_dict()", ""),
    "batches": ("static = torch.zeros(4, 4)", "static.copy_(batch)\npair = [batch + 1, batch[0] + 1]"),
    "export": ("", f"out = {CLONES}\nout = {{key: value.half() for key, value in out.items()}}"),
    "copy for an evaluation": ("", "probe = copy.deepcopy(model)"),
    "meters": ("sums = [torch.zeros(4), torch.zeros(1)]\nlosses = []", "sums[0] += 1\nlosses.append(batch.sum())"),
    "mean": (METER, "meter.add(0.5)"),
    "log count before its first reset": ("count = 0", "count += 1\nif run.step % 100 == 0: count, began = 0, id(run)"),
    "count of an epoch": ("", "count += 1", "count = 0"),
    "position in the epoch": ("", "count += 1", "count = run.batch_index"),
    "derived": ("", "count = (run.step - 1) % 10"),
    "set in each epoch": ("count = 0", "count += 1", "count = run.updates"),
    "in run.state": ("", "state = run.state\nstate['count'] = state.get('count', 0) + 1"),
    "smoothed for the log": ("weight = -1.0", "weight = 0.5 if weight < 0 else 0.9 * weight\nprint(weight)"),
    "time of the last log": ("import time\nlast, gap = 0, 0", "if time.time() - last > gap: last = time.time()"),
    "step of the last log": ("last, gap = 0, 2", "if run.step - last > gap: last = run.step"),
    "largest of an epoch": ("", "if index > peak: peak = index / 2", "peak = 0.0"),
    "huge integer": ("bits = 1 << 20000", ""),
    "lazy proxy": ("class Lazy:\n    __class__ = property(lambda self: seen.append(1))\nlazy = Lazy()", ""),
}


@pytest.mark.parametrize("save", [7, 10])
@pytest.mark.parametrize("kind", HARMLESS)
def test_harmless_variables_get_no_word(run, kind, save):
    script = loop(*HARMLESS[kind])
    assert run.attempt(script, save=save) + run.attempt(script, crash=15) == []
    assert run.seen == []


COUNTERS = {
    "count": ("count = 0", "count += 1"),
    "total": ("global total\ntotal = 0", "total = total + 1"),
    "state.step": ("state = types.SimpleNamespace(step=0)", "state.step += 1"),
    "state[step]": ("state = {'step': 0}", "state['step'] += 1"),
    "ramp.n": (
        "class Ramp:\n    def __init__(self): self.n = 0\n    def go(self): self.n += 1\nramp = Ramp()",
        "ramp.go()",
    ),
}


@pytest.mark.parametrize("save", [1, 10, 17])
@pytest.mark.parametrize("name", COUNTERS)
def test_a_lost_counter_is_named_although_no_step_is_repeated(run, name, save):
    script = loop(*COUNTERS[name])
    assert run.attempt(script, save=save) == []
    assert run.attempt(script) == [lost(name, save, 0)]


CARRY = """
class Carry:
    def __init__(self):
        self.held = {held}
    def state_dict(self):
        return {{"carry": {name}.carry, "step": {name}.step}}
    def load_state_dict(self, state):
        {name}.carry = state["carry"]
        {load}
progress = types.SimpleNamespace(step=0, carry=torch.zeros(4))
"""


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize(("held", "name"), [("None", "progress"), ("progress", "self.held")])
def test_a_counter_in_an_object_that_a_load_method_mentions_is_compared(run, held, name, is_restored):
    setup = CARRY.format(held=held, name=name, load=f'{name}.step = state["step"]' if is_restored else "")
    step = "progress.step += 1\nprogress.carry = 0.9 * progress.carry + batch[0]"
    script = loop(setup, step, extras="carry=Carry()", learn="progress.carry.mean()")
    assert run.attempt(script, save=13) == []
    assert run.attempt(script) == ([] if is_restored else [lost("progress.step", 13, 0)])


def test_a_function_that_forward_assigns_before_its_call_leaves_the_resume_exact(run):
    setup = """
    class Embedder(nn.Linear):
        def forward(self, x):
            self.embed = self.positional
            return super().forward(self.embed(x))
        @staticmethod
        def positional(x):
            return x.sin()
    model[0].__class__ = Embedder
    """
    assert run.attempt(loop(setup), save=13) == []
    assert run.attempt(loop(setup)) == []


CENTER = "kept = torch.zeros(4)"
QUEUE = "kept = torch.zeros(12, 4)"
TENSORS = {
    "center": (CENTER, "kept = 0.9 * kept + 0.1 * batch.mean(0)"),
    "center in place": (CENTER, "kept.data.mul_(0.9).add_(batch.mean(0))"),
    "center by a copy": (CENTER, "kept.copy_(0.9 * kept + batch.mean(0))"),
    "late center": ("kept = None", "if kept is None: kept = batch[0] + 1\nelse: kept = kept.lerp(batch[0], 0.1)"),
    "center in a function": (CENTER + "\ndef follow(mean): kept.lerp_(mean, 0.1)", "follow(batch[0])"),
    "ring": (QUEUE, "start = run.step % 3 * 4\nkept[start : start + 4] = batch"),
    "shifted queue": (QUEUE, "kept[4:] = kept[:-4].clone()\nkept[:4] = batch"),
    "joined queue": (QUEUE, "kept = torch.cat([batch, kept])[:12]"),
}
IN_LOSS = "1 if kept is None else kept.mean()"


@pytest.mark.parametrize("kind", TENSORS)
def test_a_carried_tensor_is_named_if_the_loss_depends_on_it(run, kind):
    assert run.attempt(loop(*TENSORS[kind], learn=IN_LOSS)) == [unsaved("kept")]


@pytest.mark.parametrize("kind", TENSORS)
def test_a_carried_tensor_that_is_only_printed_gets_no_word(run, kind):
    assert run.attempt(loop(*TENSORS[kind], epoch="print(kept)")) == []


def test_a_tensor_reaches_the_loss_through_a_method_of_its_holder(run):
    setup = """
    class Center:
        def __init__(self):
            self.value, self.total = torch.zeros(4), torch.zeros(4)
        def __call__(self, batch):
            self.value = self.value.lerp(batch[0], 0.1)
            self.total += batch[0]
            rows = []
            for row in batch - self.value:
                rows.append(row)
            return torch.stack(rows)
    center = Center()
    """
    assert run.attempt(loop(setup, learn="center(batch).mean()")) == [unsaved("center.value")]


NOT_LOST = {
    "static input": "kept.copy_(batch.repeat(3, 1)).div_(2)",
    "padded input": "kept[: len(batch)] = batch",
    "mirrored input": "kept[:4] = batch\nkept[4:8] = kept[:4]",
    "noise": "kept.resize_(12, 4).normal_()",
    "noise from a function": "nn.init.normal_(kept)\nkept.mul_(2)",
    "output argument": "torch.randn(12, 4, out=kept)\nkept.mul_(2)",
    "name in a comprehension": "kept = torch.stack([kept + 1 for kept in batch])",
    "filled by a function": "def fill(): kept.normal_()\nfill()\nkept.mul_(2)",
    "mask": "kept.zero_()\nkept[index] = 1",
    "rollout": "for row in range(12): kept[row] = batch[0]",
    "new in each branch": "if index % 2: kept = batch + 1\nelse: kept = batch - 1\nkept /= 2",
    "new if enabled": "if kept is not None:\n    kept = batch + 1\n    kept = kept / 2",
    "copied to run.state": "kept += 1\nrun.state['kept'] = kept.tolist()",
}


@pytest.mark.parametrize("kind", NOT_LOST)
def test_a_tensor_that_is_overwritten_or_saved_gets_no_word(run, kind):
    assert run.attempt(loop(QUEUE, NOT_LOST[kind], learn=IN_LOSS)) == []


SCORE = "score = run.step / 8\n"
STOPPER = """
class Stopper:
    def __init__(self): self.best = None
    def see(self, score):
        if self.best is None or score > self.best + 0.01: self.best = score
stopper = Stopper()
"""


@pytest.mark.parametrize(
    ("setup", "step", "name", "initial"),
    [
        ("best = 0", "if score > best: best = score", "best", 0),
        ("best = -float('inf')", "is_best = score > best\nbest = max(best, score)", "best", "-inf"),
        ("best = 0.0", "is_best = score > best\nif is_best: best = score", "best", 0.0),
        ("global best\nimport numpy\nbest = 0", "if score > best: best = numpy.float32(score)", "best", 0),
        ("top = {'score': 0}", "if score > top['score']: top['score'] = score", "top[score]", 0),
        (STOPPER, "stopper.see(score)", "stopper.best", None),
        ("rate = 2.0", "rate -= 0.125\nfor group in optimizer.param_groups: group['lr'] = rate", "rate", 2.0),
    ],
)
def test_a_lost_number_is_named_with_both_values(run, setup, step, name, initial):
    script = loop(setup, SCORE + step)
    assert run.attempt(script, save=8) == []
    assert run.attempt(script, crash=10) == [reset(name, 1.0, initial)]


def test_a_best_score_that_is_a_tensor_gets_advice_that_works(run):
    step = "score = torch.tensor(run.step / 8)\nif score > best: best = score"
    assert run.attempt(loop("best = 0", step)) == [unsaved("best")]
    assert any("keep it in run.state," in note.get("hint", "") for note in run.notes)


def test_a_number_that_the_script_restores_by_itself_gets_no_word(run):
    script = loop("best = max(seen, default=0)", SCORE + "if score > best: best = score; seen.append(best)")
    assert run.attempt(script, save=5, crash=8) + run.attempt(script, crash=10) == []


IN_FUNCTION = """
def train_epoch(batches, epoch, step):
    {}
    for index, batch in enumerate(batches, batches.start):
        fault(run)
        learn(model, optimizer, batch)
        step += 1
        seen.append((index, len(batches)))
    return step

model, optimizer, loader = build()
run = Session(model=model, optimizer=optimizer, data=loader)
step = 0
for epoch in run.epochs(3):
    step = train_epoch(run.batches(), epoch, step)
"""


@pytest.mark.parametrize(
    ("line", "save", "found"),
    [
        ("", 14, [lost("step", 14, 0)]),
        ("", 20, [lost("step", 20, 1)]),
        ("step = epoch * len(batches)", 14, [lost("step", 14, 11)]),
        ("step = epoch * len(batches) + batches.start", 14, []),
        ("step = run.updates", 20, []),
    ],
)
def test_a_function_that_gets_only_the_batches(run, line, save, found):
    script = IN_FUNCTION.format(line)
    assert run.attempt(script, save=save) + run.attempt(script) == found
    assert run.seen == [(index, 10) for index in range(10)] * 3


@pytest.mark.parametrize(
    ("header", "found"), [("step in run.steps(20)", []), ("step, _ in enumerate(run.steps(20))", [lost("step", 8, 0)])]
)
def test_the_variable_of_a_loop_over_steps(run, header, found):
    script = f"""
    model, optimizer, _ = build()
    step = 0
    with Session(model=model, optimizer=optimizer) as run:
        for {header}:
            fault(run)
            learn(model, optimizer, torch.randn(4, 4))
    """
    assert run.attempt(script, save=9) + run.attempt(script) == found


def test_exempt_variables_get_no_word(run):
    script = loop(f"{COPY}\ncount = 0", f"{FOLLOW}\ncount += 1")
    exempt = ["ema", "count"]
    assert run.attempt(script, save=5, transient=exempt) + run.attempt(script, transient=exempt) == []


def test_the_loss_is_compared_without_a_report(run):
    script = loop("weight = 1.0", "weight *= 1.5", learn="weight")
    assert run.attempt(script, save=5, crash=9) == []
    assert run.attempt(script) == [reset("weight", 1.5**5, 1.0), "the loss in step 6 differs from the previous attempt"]


def test_with_accumulation_the_loss_is_compared_beyond_the_first_update(run):
    step = "if run.step % 5 == 4: rate *= 0.1; optimizer.param_groups[0]['lr'] = rate"
    script = loop("rate = 1.0", step, learn="update=run.step % 5 == 0")
    assert run.attempt(script, save=5, crash=14) == []
    assert run.attempt(script) == [reset("rate", 0.1, 1.0), "the loss in step 11 differs from the previous attempt"]


def test_no_object_is_kept_alive(run):
    step = "old = weakref.ref(ema[0].weight)\ndel ema\nseen.append(old() is None)\n" + COPY
    gc.disable()
    try:
        run.attempt(loop(COPY, step))
    finally:
        gc.enable()
    assert run.seen == [True] * 30


def test_a_dict_from_locals_stays_as_it_is(run):
    warnings = run.attempt(loop("config = locals()", "seen.append(sorted(config))"))
    assert run.seen == [["loader", "model", "optimizer"]] * 30
    assert len(warnings) == (sys.version_info < (3, 13))
