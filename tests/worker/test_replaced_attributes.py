"""What a real rank has replaced, with all hooks and with none."""

import ast
import json
import re
import shutil
from pathlib import Path

import pytest

import zrun
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.settings import RankSettings

SESSION = """
import json, pdb, sys, torch, torch.distributed as dist
import safetensors.torch, torch.distributed.checkpoint.state_dict, torch.distributed.pipelining
from torch.optim import optimizer as optimizers
from zrun.worker import Session
from zrun.watch.rank.context import current_rank
from scan import scan

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
current_rank().poll(at_boundary=False)
result = {"unseen": current_rank().has_flag(512)}
with Session(model=model, optimizer=optimizer, scheduler=scheduler) as run:
    for step in run.steps(total=2):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        scheduler.step()
        if step == 2:
            result["declared"], result["undeclared"] = scan()
            result["optimizer"] = len(optimizers._global_optimizer_pre_hooks | optimizers._global_optimizer_post_hooks)
            result["kernel"] = torch._C._dispatch_has_kernel_for_dispatch_key("c10d::barrier", "BackendSelect")
            json.codecs.lookup = current_rank().warn
            model.module.forward = current_rank().warn
            result["planted"] = scan()[1]
json.dump(result, open("result.json", "w"))
"""
FRAMEWORKS = """
import json, accelerate, lightning, pytorch_lightning, torch, transformers
from zrun.integrations import hf
from zrun.integrations.lightning import ZrunCallback
from scan import scan

result = {"declared": [], "undeclared": []}
def look():
    for names, found in zip(result.values(), scan()):
        names += found
    return model.line(torch.ones(1)).sum()

class Model(pytorch_lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = torch.nn.Linear(1, 1)
    def forward(self, x): return {"loss": look()}
    def training_step(self, *_): return look()
    def configure_optimizers(self): return torch.optim.SGD(self.parameters())

model, rows = Model(), [{"x": torch.ones(1)}]
arguments = transformers.TrainingArguments("out", max_steps=1, use_cpu=True, report_to=[], save_strategy="no")
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[hf.ZrunCallback()]).train()
trainer = pytorch_lightning.Trainer(max_steps=1, accelerator="cpu", logger=False, callbacks=[ZrunCallback()])
trainer.fit(model, torch.utils.data.DataLoader(rows))
json.dump(result, open("result.json", "w"))
"""


def scan(stage, script):
    shutil.copy(Path(__file__).with_name("scan.py"), stage.folder)
    assert stage.launch(stage.script(script)).wait(250) == 0, stage.story()
    return json.loads((stage.folder / "result.json").read_text())


def names_in_builtins(found):
    return [name for name in found["declared"] + found["undeclared"] if name.startswith(("builtins.", "io.", "_io."))]


def test_only_loop_capture_has_a_hook_in_builtins():
    owners = {
        (feature.name, feature.layer, feature.installer)
        for feature in FEATURES.values()
        for hook in feature.hooks
        if feature.modules[0] in ("builtins", "io", "_io") or "builtins" in hook.target
    }
    assert owners == {("log-flushing", Layer.CAPTURE, None)}


def test_every_replaced_attribute_is_in_the_table(stage):
    found = scan(stage, SESSION)
    assert found["undeclared"] == []
    assert names_in_builtins(found) == []
    assert {"torch.save", "torch.distributed.checkpoint.save"} <= set(found["declared"])
    assert found["planted"] == ["codecs.lookup", "torch.nn.modules.linear.Linear.forward"]
    assert (found["optimizer"], found["kernel"], found["unseen"]) == (2, True, False)
    assert stage.notes("warning") == []


def test_with_all_hooks_off_nothing_is_replaced_and_a_session_still_trains(make_stage):
    stage = make_stage(settings=RankSettings(disable_hooks=["all"]))
    found = scan(stage, SESSION)
    assert (found["declared"], found["undeclared"], found["optimizer"], found["kernel"]) == ([], [], 0, False)
    assert found["unseen"]
    assert Flag.REPLACED not in stage.heartbeat().read().flags
    assert stage.heartbeat().read().completed_step == 2
    assert "hangs are not detected" in stage.notes("warning")[0]["message"]


@pytest.mark.extended
def test_every_replaced_attribute_of_the_frameworks_is_in_the_table(stage):
    found = scan(stage, FRAMEWORKS)
    assert found["undeclared"] == []
    assert names_in_builtins(found) == []
    assert {"Trainer._save_rng_state", "_FitLoop.setup_data"} <= {
        ".".join(one.split(".")[-2:]) for one in found["declared"]
    }
    assert stage.notes("warning") == []


def test_only_the_installer_registers_hooks():
    """A scan does not see these, because they replace no attribute."""
    files = [path for root in zrun.__path__ for path in Path(root).rglob("*.py") if "/core/hooks/" not in str(path)]
    calls = {
        (path.name, name)
        for path in files
        if re.search(r"register_\w*hook|addaudithook|Library\(", text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call)
        and re.fullmatch(r"register_\w*hook|addaudithook|Library", name := ast.unparse(node.func).rpartition(".")[2])
    }
    assert calls == {("python_recorder.py", "Library")}
