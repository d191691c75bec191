"""A standby does beforehand what zrun needs to start the rank, and the script finds the same hooks."""

import json

import pytest

pytestmark = pytest.mark.cold

SCRIPT = """
import gc, json, sys, types
import torch
from zrun.core.hooks import imported_copies

# The objects that a standby has made before its activation are frozen, and so are not listed.
late = [found.__name__ for found in gc.get_objects() if type(found) is types.ModuleType]
hooked = [
    f"{module.__name__}.{name}"
    for module in [*sys.modules.values()]
    if type(module) is types.ModuleType and module.__name__ != __name__
    for name, value in [*vars(module).items()]
    if type(value) is types.FunctionType and hasattr(value, "_zrun_wrappers")
]
# A stale index would not know that this module now has the name of a target.
json.save = lambda: None
is_found = imported_copies.find("save", json.save) == [json]
seen = {"late": [name for name in late if name.startswith("zrun.")], "hooked": sorted(hooked), "is_found": is_found}

optimizer = torch.optim.SGD([torch.nn.Parameter(torch.rand(1))])
for _ in range(2):
    optimizer.step()
with open("seen", "a") as file:
    print(json.dumps(seen), file=file)
"""


def test_an_activated_standby_has_zruns_modules_already_and_gets_the_hooks_of_a_cold_start(stage):
    stage.script(SCRIPT)
    assert stage.run("train.py") == 0, stage.story()
    stage.env["ZRUN_ATTEMPT"] = "2"
    assert stage.become() == 0, stage.story()

    cold, warm = map(json.loads, (stage.folder / "seen").read_text().splitlines())
    assert "zrun.watch.monitoring" in cold["late"]
    assert not {*cold["late"], "zrun.worker.startup.resume_seeds"} & set(warm["late"])
    assert {"torch.save", "torch.serialization.save"} <= set(cold["hooked"]) <= set(warm["hooked"])
    assert warm["is_found"]
