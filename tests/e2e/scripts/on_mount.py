"""Trains for 30 steps with a Session or an unedited Trainer, and prints each step and its weights' digest.

On the host box-a it stands still in step 25, so that a test can kill it there.
"""

import hashlib
import socket
import sys
import threading

import torch

STEPS = 30


def report(step):
    print("trained step", step, flush=True)
    if step == 25 and socket.gethostname() == "box-a":
        threading.Event().wait()


def with_session():
    from zrun.worker import Session

    model = torch.nn.Embedding(64, 16)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with Session(model=model, optimizer=optimizer) as run:
        for _ in run.steps(total=STEPS):
            model(torch.randint(64, (8,), generator=torch.Generator().manual_seed(run.step))).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            report(run.step)
    return model


def with_trainer():
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            report(state.global_step)

    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=1024, attention_dropout=0.1, **sizes))
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(1024, (400, 8))]
    arguments = TrainingArguments(
        "out", use_cpu=True, ddp_backend="gloo", max_steps=STEPS, save_steps=10, save_total_limit=2, disable_tqdm=True
    )
    Trainer(model, arguments, train_dataset=rows, callbacks=[Report()]).train()
    return model


if __name__ == "__main__":
    torch.manual_seed(0)
    trained = {"session": with_session, "trainer": with_trainer}[sys.argv[1]]()
    weights = torch.nn.utils.parameters_to_vector(trained.parameters()).detach()
    print("final weights", hashlib.sha256(weights.numpy().tobytes()).hexdigest(), flush=True)
