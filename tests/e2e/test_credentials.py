"""A job's directory holds no credential, although its script gets one as an argument, and prints it."""

import pytest

pytestmark = pytest.mark.long

VALUE = "a-made-up-credential"
SCRIPT = """
import os, sys

print(sys.argv)
assert sys.argv[1:] == ["--hub_token", "-".join(["a", "made", "up", "credential"])]
if os.environ["ZRUN_ATTEMPT"] == "1":
    raise RuntimeError(sys.argv)
"""


def test_a_failed_and_a_resumed_job_leave_no_credential(make_job):
    job = make_job("train.py", nproc=1, restart="policy: never")
    (job.folder / "train.py").write_text(SCRIPT)

    def assert_clean():
        files = [path for path in job.run_dir.rglob("*") if path.is_file()]
        assert [path.name for path in files if path.name == "token" or VALUE.encode() in path.read_bytes()] == []

    assert job.run("--", "--hub_token", VALUE) == 100, job.story()
    assert VALUE not in job.output()
    assert_clean()
    resumed = job.zrun("resume", timeout=120)
    assert resumed.returncode == 0, resumed.stderr + job.story()
    assert_clean()


TRAINER = """
import os, sys, torch, transformers

class Uploader(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 1:
            self.login = f"me:{args.hub_token}"
        if state.global_step == 15 and os.environ["ZRUN_ATTEMPT"] == "1":
            raise RuntimeError
        assert self.login == f"me:{sys.argv[2]}"

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

arguments = transformers.TrainingArguments(
    "out", max_steps=20, save_strategy="no", report_to=[], use_cpu=True, hub_token=sys.argv[2]
)
data = [{"x": torch.ones(2)}] * 400
transformers.Trainer(Model(2, 1), arguments, train_dataset=data, callbacks=[Uploader()]).train()
"""
LIGHTNING = """
import os, sys, torch, lightning

class Model(lightning.LightningModule):
    def __init__(self, hub_token):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch, _):
        if self.global_step == 0:
            self.login = f"me:{self.hparams.hub_token}"
        if self.global_step == 15 and os.environ["ZRUN_ATTEMPT"] == "1":
            raise RuntimeError
        assert self.login == f"me:{sys.argv[2]}"
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

trainer = lightning.Trainer(max_steps=20, logger=False, enable_checkpointing=False, accelerator="cpu")
trainer.fit(Model(sys.argv[2]), torch.utils.data.DataLoader(torch.ones(50, 2)))
"""


@pytest.mark.parametrize("script", [TRAINER, LIGHTNING], ids=["trainer", "lightning"])
def test_the_saved_state_has_no_credential_and_restores_it(make_job, script):
    job = make_job("train.py", nproc=1, restart="policy: never", every=5)
    (job.folder / "train.py").write_text(script)

    def files_with(text):
        return [path.name for path in job.run_dir.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]

    assert job.run("--", "--hub_token", VALUE) == 100, job.story()
    assert files_with(VALUE) == []
    assert files_with("me:(secret:ZRUN_CREDENTIAL_HUB_TOKEN_")
    assert job.run("--resume", "--", "--hub_token", VALUE) == 0, job.story()
    assert job.verdict["attempts"][-1]["resumed_step"] >= 10
    assert files_with(VALUE) == []
