"""Fine-tune a pretrained language model on the Python language reference, or on your own text file.

Runs under zrun or plain torchrun, on GPUs if there are any. The last line is a digest of the weights.
"""

import argparse
import hashlib
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset
from transformers import AutoModelForCausalLM, AutoTokenizer

from zrun.worker import Loader, Session

HELD_OUT = 4
"""Sequences reserved for evaluation."""


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a Hugging Face model name or a folder")
    parser.add_argument("--text", type=Path, help="a UTF-8 text file; default: the Python language reference")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--batch", type=int, default=4, help="sequences per global batch")
    parser.add_argument("--seq", type=int, default=64, help="tokens per sequence")
    parser.add_argument("--lr", type=float, default=5e-5)
    parser.add_argument("--output", type=Path, help="write the model here, for from_pretrained")
    return parser.parse_args()


def load_sequences(args: argparse.Namespace) -> torch.Tensor:
    text = args.text.read_text(encoding="utf-8") if args.text else " ".join(" ".join(topics.values()).split())
    tokens = AutoTokenizer.from_pretrained(args.model)(text, verbose=False)["input_ids"]
    needed = (HELD_OUT + args.batch) * args.seq
    if len(tokens) < needed:
        raise SystemExit(f"the text has {len(tokens)} tokens; at least {needed} are required")
    return torch.tensor(tokens).unfold(0, args.seq, args.seq)


@torch.no_grad()
def evaluate(model: torch.nn.Module, tokens: torch.Tensor) -> float:
    model.eval()
    loss = model(tokens, labels=tokens).loss.item()
    model.train()
    return loss


def main() -> None:
    args = parse_args()
    device = torch.device("cpu")
    if torch.cuda.is_available():
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.use_deterministic_algorithms(True)
        if torch.cuda.device_count() < int(os.environ.get("LOCAL_WORLD_SIZE", "1")):
            # NCCL lets ranks share a GPU only if it takes them for different hosts. That is slow, and only for a demo.
            os.environ["NCCL_HOSTID"] = f"rank-{os.environ['RANK']}"
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    torch.manual_seed(dist.get_rank())  # for dropout and the order of the data, so that two runs end alike
    log = print if dist.get_rank() == 0 else lambda _: None

    sequences = load_sequences(args)
    held_out = sequences[:HELD_OUT].to(device)
    loader = Loader(TensorDataset(sequences[HELD_OUT:]), global_batch=args.batch)
    model = AutoModelForCausalLM.from_pretrained(args.model).to(device)
    log(f"pretrained: held-out loss {evaluate(model, held_out):.4f}")
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(ddp.parameters(), lr=args.lr, fused=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

    with Session(model=ddp, optimizer=optimizer, scheduler=scheduler, data=loader) as run:
        for (batch,) in run.steps(total=args.steps):
            tokens = batch.to(device)
            loss = ddp(tokens, labels=tokens, use_cache=False).loss
            (loss * run.weight).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            run.report(loss=loss.detach())
        with run.phase("eval"):
            log(f"fine-tuned: held-out loss {evaluate(model, held_out):.4f}")
        if args.output and dist.get_rank() == 0:
            with run.phase("save"):
                model.save_pretrained(args.output)

    digest = hashlib.sha256()
    for parameter in model.parameters():
        digest.update(parameter.detach().float().cpu().contiguous().numpy())
    log(f"weights sha256={digest.hexdigest()}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
