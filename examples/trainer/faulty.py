"""A small Trainer script with common mistakes, which its options turn on. The guides in docs/guides use it."""

import argparse
import itertools
import os
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

FAULT_STEP = 300
BATCH_SIZE = 8

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--missing-folder", action="store_true", help="write a report into a folder that may not exist")
parser.add_argument("--stuck-read", action="store_true", help="one read of rank 1 never returns, in the first attempt")
parser.add_argument("--lone-barrier", action="store_true", help="only rank 0 calls a barrier")
parser.add_argument("--slow-data", action="store_true", help="each sample takes 5 ms to read")
parser.add_argument("--slow-rank", action="store_true", help="each step of rank 1 takes 50 ms longer")
parser.add_argument("--workers", type=int, default=0, help="the number of loader workers for each rank")
parser.add_argument("--steps", type=int, default=600)
options = parser.parse_args()
rank = int(os.environ["RANK"])
is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
reads = itertools.count()


class Points(torch.utils.data.Dataset):
    def __init__(self) -> None:
        self.points = torch.randn(50_000, 16)

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        if options.slow_data:
            time.sleep(0.005)
        if options.stuck_read and rank == 1 and is_first_attempt and next(reads) == FAULT_STEP * BATCH_SIZE:
            time.sleep(3600)  # like a server that does not answer
        return {"points": self.points[index], "labels": self.points[index].norm()}


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))

    def forward(self, points: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if options.slow_rank and rank == 1:
            time.sleep(0.05)  # like a throttled GPU
        return {"loss": torch.nn.functional.mse_loss(self.layers(points).squeeze(1), labels)}


class Report(TrainerCallback):
    def on_step_end(self, _args, state, _control, **_) -> None:
        if rank != 0 or state.global_step != FAULT_STEP:
            return
        if options.missing_folder:
            Path("outputs/reports/progress.txt").write_text(f"step {state.global_step}\n")
        if options.lone_barrier:
            torch.distributed.barrier()


def main() -> None:
    set_seed(0)
    arguments = TrainingArguments(
        "outputs/faulty",
        max_steps=options.steps,
        per_device_train_batch_size=BATCH_SIZE,
        dataloader_num_workers=options.workers,
        learning_rate=3e-3,
        logging_steps=100,
        save_strategy="no",
        use_cpu=True,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to="none",
    )
    Trainer(model=Model(), args=arguments, train_dataset=Points(), callbacks=[Report()]).train()
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":  # loader workers that are not forked import this script
    main()
