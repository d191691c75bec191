"""A script trains under Trainer, and then with a Session. Only one of them can own the job's checkpoints."""

import pytest

IMPORT = "from zrun.worker import Session\n"
TRAINER = """
import torch
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

arguments = TrainingArguments("out", max_steps=2, use_cpu=True, report_to=[])
Trainer(Net(4, 4), arguments, train_dataset=[{"x": torch.ones(4)}] * 16).train()
"""
SESSION = """
with Session(model=Net(4, 4)) as run:
    print("steps:", len(list(run.steps(total=3))))
"""


@pytest.mark.long
def test_a_late_import_is_refused_with_advice_that_works(make_job, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(TRAINER + IMPORT + SESSION)
    job = make_job(str(script))
    late = job.zrun("--standalone", "--max-restarts=0", str(script), timeout=200)
    assert (late.returncode, "import Session at the top" in late.stderr) == (100, True), late.stderr
    script.write_text(IMPORT + TRAINER + SESSION)
    early = job.zrun("--standalone", str(script), timeout=200)
    assert (early.returncode, "steps: 3" in early.stdout) == (0, True), early.stderr
