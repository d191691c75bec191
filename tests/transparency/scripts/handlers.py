"""`handlers.py KIND`: trains with a signal handler, which leaves files in `out`. A whole run writes `weights`."""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch

KIND, RANK, STEPS, OUT = sys.argv[1], os.environ["RANK"], 80, Path("out")
OUT.mkdir(exist_ok=True)
torch.manual_seed(0)
DATA = torch.randn(256, 4)
network = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
signals = []


def step_done(step):
    time.sleep(0.1)
    if step == 10:
        Path(f"pid-{RANK}").write_text(str(os.getpid()))
        Path(f"ready-{RANK}").touch()
    if step == STEPS and RANK == "0":
        Path("weights").write_text(str([one.tolist() for one in network.parameters()]))


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Model(torch.nn.ModuleList):
        def forward(self, x):
            return {"loss": self[0](x).square().mean()}

    class Steps(TrainerCallback):
        def on_step_end(self, _args, state, _control, **_):
            step_done(state.global_step)
            # Trainer's handler starts a timer on each rank, and its save needs them to end within the same step.
            timers = [thread for thread in threading.enumerate() if isinstance(thread, threading.Timer)]
            all_have_one = torch.tensor(len(timers))
            torch.distributed.all_reduce(all_have_one, torch.distributed.ReduceOp.MIN)
            for timer in timers if all_have_one else ():
                timer.join()

    options = {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "disable_tqdm": True}
    args = TrainingArguments(str(OUT), max_steps=STEPS, enable_jit_checkpoint=True, **options)
    made = Trainer(Model([network]), args, train_dataset=[{"x": x} for x in DATA], callbacks=[Steps()])
    made.train(resume_from_checkpoint=get_last_checkpoint(OUT))


def lightning():
    import lightning.pytorch as pl
    from lightning.pytorch.plugins.environments import SLURMEnvironment, TorchElasticEnvironment

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch):
            return self.network(batch).square().mean()

        def on_train_batch_end(self, *_):
            step_done(self.global_step)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    class Stopped(pl.Callback):
        def on_exception(self, _trainer, _module, exception):
            (OUT / f"{type(exception).__name__}-{RANK}").touch()

    class Requeuing(TorchElasticEnvironment, SLURMEnvironment):
        """The ranks are torchrun's, and the requeue handler is the one for Slurm."""

    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "default_root_dir": OUT}
    os.environ.update(SLURM_JOB_ID="7", SLURM_NTASKS="1")
    plugins = [Requeuing()] if KIND == "requeue" else []
    made = pl.Trainer(max_steps=STEPS, accelerator="cpu", devices=2, callbacks=[Stopped()], plugins=plugins, **options)
    made.fit(Module(), torch.utils.data.DataLoader(DATA, batch_size=4))


def handle(number, _frame):
    (OUT / f"handled-{RANK}").touch()
    signals.append(number)
    if KIND == "default":
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)


def session():
    """The handler's `flag` ends the loop, it does `nothing`, or it goes on to the signal's `default` action."""
    from zrun.worker import Loader, Session

    signal.signal(signal.SIGTERM, handle)
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(network)
    optimizer = torch.optim.Adam(model.parameters())
    with Session(model=model, optimizer=optimizer, data=Loader(DATA, global_batch=8)) as run:
        for batch in run.steps(total=STEPS):
            torch.distributed.all_reduce(asked := torch.tensor(len(signals)))
            if KIND == "flag" and asked == 2:
                run.save()  # of a step that was not trained
                break
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            step_done(run.step)


{"trainer": trainer, "lightning": lightning, "requeue": lightning}.get(KIND, session)()
