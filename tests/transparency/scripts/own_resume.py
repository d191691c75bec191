"""A plain loop with resume code of its own, in several common forms. It saves after every 20 of its 70 steps.

With FAULT=kill it dies after step 50, and with FAULT=save in the middle of its third save. Each start appends the step
that it has loaded to ../starts.
"""

import argparse
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch

STEPS = 70


def parse():
    if "by-hand" in sys.argv:  # a parser of which zrun knows nothing, with a switch
        resume = "out/last.pt" if "--resume" in sys.argv else None
        return SimpleNamespace(form="by-hand", resume=resume, tuning=None, weights=None, save="rename")
    parser = argparse.ArgumentParser()
    parser.add_argument("form")
    parser.add_argument("-t", "--tuning", help="weights to fine-tune")
    parser.add_argument("--weights", type=Path, help="likewise")
    parser.add_argument("-r", "--resume")
    parser.add_argument("--save", default="rename", choices=["rename", "in-place"])
    args = parser.parse_args()
    if args.form == "exclusive":
        assert not (args.tuning and args.resume), "Use only one of resume and tuning"
        if args.weights and args.resume:
            parser.error("--weights is for a first start")
    if args.form == "finds" and Path("out/last.pt").exists():
        args.resume = "out/last.pt"
    return args


def die_once(fault):
    if os.environ.get("FAULT") == fault and not Path("../fault").exists():
        Path("../fault").touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Fatal:
    def __reduce__(self):
        die_once("save")
        return (set, ([],))


def main():
    args = parse()
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    points = torch.randn(STEPS + 1, 16, 8)
    rates = np.linspace(0.01, 0.001, STEPS + 1)
    done = 0
    if args.resume:
        saved = torch.load(args.resume)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        done = saved["step"]
    with Path("../starts").open("a") as file:
        print(done, file=file)

    Path("out").mkdir(exist_ok=True)
    for step in range(done + 1, STEPS + 1):
        optimizer.param_groups[0]["lr"] = rates[step] if args.form == "numpy" else float(rates[step])
        model(points[step]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)
        if step % 20 == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
            if args.form == "numpy":
                state |= {"args": args, "generator": np.random.get_state()}  # noqa: NPY002 - as scripts do
            if step == 60:
                state["fatal"] = Fatal()
            torch.save(state, "out/last.pt" if args.save == "in-place" else "out/last.pt.tmp")
            if args.save == "rename":
                Path("out/last.pt.tmp").replace("out/last.pt")
        if step == 50:
            die_once("kill")
    torch.save(model.state_dict(), "../final.pt")


main()
