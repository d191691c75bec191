"""An Accelerate loop that trains a tiny Llama to count. The marked lines make it resumable under any of its plugins."""

import hashlib

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.utils.data import DataLoader, TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

from zrun.worker import Session  # added

EPOCHS = 3
TOKENS = 64


def main() -> None:
    accelerator = Accelerator(gradient_accumulation_steps=2)
    set_seed(42)
    sequences = (torch.randint(TOKENS, (128, 1)) + torch.arange(16)) % TOKENS
    loader = DataLoader(TensorDataset(sequences), batch_size=8, shuffle=True, num_workers=1)
    config = LlamaConfig(
        vocab_size=TOKENS, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2
    )
    model = LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

    global_step = 0
    run = Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader)  # added
    for epoch in run.epochs(EPOCHS):  # was: range(EPOCHS)
        global_step = run.updates  # added
        for (tokens,) in run.batches():  # was: loader
            with accelerator.accumulate(model):
                loss = model(input_ids=tokens, labels=tokens, use_cache=False).loss
                accelerator.backward(loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                global_step += 1
                accelerator.print(f"epoch {epoch}, update {global_step}: loss {loss.item():.4f}")

    state = accelerator.get_state_dict(model)
    if accelerator.is_main_process:
        weights = repr([tensor.tolist() for tensor in state.values()])
        print(f"weights sha256={hashlib.sha256(weights.encode()).hexdigest()}")
    accelerator.end_training()


if __name__ == "__main__":
    main()
