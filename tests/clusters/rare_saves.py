"""An unedited DDP loop with loader workers. It takes a step a second, and saves every 170 steps."""

import argparse
import time

import torch
import torch.distributed as dist

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume")
    resume = parser.parse_args().resume

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    data = torch.randn(2000, 4, 8)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0))
    optimizer = torch.optim.AdamW(model.parameters())
    step = 0
    if resume:
        saved = torch.load(resume)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]

    for batch in torch.utils.data.DataLoader(data, sampler=range(step, len(data)), num_workers=1):
        optimizer.zero_grad()
        (model(batch) - batch).square().mean().backward()
        optimizer.step()
        step += 1
        if step % 170 == 0 and dist.get_rank() == 0:
            torch.save(
                {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"step-{step}.pt"
            )
        time.sleep(1 - time.time() % 1)
