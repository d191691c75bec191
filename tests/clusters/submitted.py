"""Submits a Trainer training with submitit, as the manual shows. Under torchrun, it trains without faults instead."""

import os
import signal
import subprocess
import time

import submitit

KILLED_IN = 5
WARNED_IN = 10


def train(*, has_faults):
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

    class Faults(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if not has_faults or args.process_index == 0:
                return
            moment = (int(os.environ["ZRUN_ATTEMPT"]), state.global_step)
            if moment == (1, KILLED_IN):
                os.kill(os.getpid(), signal.SIGKILL)
            if moment == (2, WARNED_IN):
                subprocess.run(["scancel", "--signal=USR2", os.environ["SLURM_JOB_ID"]], check=True)
            if moment[0] == 2 and state.global_step >= WARNED_IN:
                time.sleep(1)  # the training must outlast the signal's way

    arguments = TrainingArguments("out", max_steps=60, use_cpu=True, dataloader_num_workers=1, disable_tqdm=True)
    set_seed(0)
    config = LlamaConfig(
        vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
    )
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(64, (1000, 8))]
    trainer = Trainer(LlamaForCausalLM(config), arguments, train_dataset=samples, callbacks=[Faults()])
    trainer.train()
    trainer.save_model("faulted" if has_faults else "undisturbed")
    trainer.accelerator.end_training()
    return trainer.state.global_step


class Training(submitit.helpers.Checkpointable):
    def __call__(self):
        submitit.helpers.TorchDistributedEnvironment().export(set_cuda_visible_devices=False)
        os.environ["MASTER_ADDR"] = "127.0.0.1"  # the names of the test's nodes do not resolve
        return train(has_faults=True)


if __name__ == "__main__":
    if "RANK" in os.environ:
        train(has_faults=False)
    else:
        executor = submitit.AutoExecutor("logs", slurm_python="zrun python")
        executor.update_parameters(nodes=2, tasks_per_node=1, timeout_min=240, slurm_signal_delay_s=600)
        print(executor.submit(Training()).job_id)
