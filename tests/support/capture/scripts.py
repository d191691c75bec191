"""Training scripts whose loop zrun captures."""

import textwrap

TEMPLATE = """
import fault
import argparse, collections, copy, dataclasses, functools, itertools, multiprocessing, os, queue, random, signal
import tempfile, threading, time, types, weakref
import numpy as np, torch
from torch import nn
from torch.utils.data import DataLoader, Dataset
from tqdm import tqdm

class Rows(Dataset):
    scale = 1.0
    def __init__(self):
        self.rows = torch.randn(40, 4)
    def __len__(self):
        return 40
    def __getitem__(self, index):
        return self.rows[index] * self.scale + 0.01 * torch.randn(4)

def main():
    torch.manual_seed(0); random.seed(0); np.random.seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Tanh(), nn.Linear(8, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    data = Rows()
    loader = DataLoader(data, 4, shuffle=True)
    step = 0
{set_up}
    for epoch in range(4):
{prologue}
        for {header}:
{before}
            loss = (model(x) - x).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
{after}
{epilogue}
    torch.save([model.state_dict(), {result}], "result.pt")

main()
"""
_INDENTS = {"set_up": 4, "prologue": 8, "before": 12, "after": 12, "epilogue": 8}


def script(header="x in loader", result="step", **parts):
    filled = {name: textwrap.indent(textwrap.dedent(parts.pop(name, "")), " " * n) for name, n in _INDENTS.items()}
    assert not parts
    return TEMPLATE.format(header=header, result=result, **filled)


OWN_RESUME = script(
    set_up="""
    parser = argparse.ArgumentParser(); parser.add_argument("--resume"); parser.add_argument("--note")
    options = parser.parse_args()
    if options.resume:
        saved = torch.load(options.resume)
        model.load_state_dict(saved["model"]); optimizer.load_state_dict(saved["optimizer"]); step = saved["step"]
    """,
    prologue="if epoch < step // 10 and epoch * 10 != step - step % 10: continue\nPROLOGUE",
    after="AFTER",
    epilogue="torch.save({'model': model.state_dict(), 'optimizer': optimizer.state_dict(), 'step': step}, 'last.pt')",
)


def own_resume(prologue="pass", after="pass"):
    return OWN_RESUME.replace("PROLOGUE", prologue).replace("AFTER", after)
