"""A Session whose whole step, with the update, is one CUDA graph."""

import torch

from zrun.worker import Session

import recipe  # isort: skip - after the libraries, so that standbys preload those
import witness  # isort: skip


def main():
    recipe.prepare_gpu()
    model = recipe.make_model()
    optimizer = torch.optim.AdamW(model.parameters(), recipe.RATE, fused=True, capturable=True)
    inputs = torch.zeros(recipe.BATCH, recipe.LENGTH, dtype=torch.long, device="cuda")

    def train():
        loss = model(inputs)
        loss.backward()
        optimizer.step()
        return loss.detach()

    warm_up = torch.cuda.Stream()
    warm_up.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(warm_up):
        for _ in range(3):
            train()
            optimizer.zero_grad()
    torch.cuda.synchronize()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        loss = train()

    with Session(model=model, optimizer=optimizer, data=recipe.make_loader()) as run:
        for tokens in run.steps(total=recipe.PLANNED_STEPS):
            witness.begins(run.step)
            inputs.copy_(tokens, non_blocking=True)
            graph.replay()
            witness.computes(run.step, loss)
            witness.completes(run.step)
            if run.step >= recipe.options.steps:
                break
    witness.finishes(model)


if __name__ == "__main__":
    main()
