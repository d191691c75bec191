"""Composer's Trainer with `autoresume`, which finds the run's newest checkpoint at every start."""

import torch
from composer import Trainer
from composer.models import ComposerClassifier
from composer.utils import dist, reproducibility
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

reproducibility.seed_all(0)
points = torch.randn(160, 4)
rows = TensorDataset(points, (points.sum(dim=1) > 0).long())
network = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 2))
model = ComposerClassifier(network, num_classes=2)
Trainer(
    model=model,
    optimizers=torch.optim.AdamW(model.parameters(), lr=0.01),
    train_dataloader=DataLoader(rows, batch_size=4, sampler=dist.get_sampler(rows, shuffle=True)),
    max_duration="3ep",
    device="cpu",
    seed=0,
    run_name="signs",
    save_folder="output",
    save_interval="10ba",
    autoresume=True,
    progress_bar=False,
).fit()
if dist.get_global_rank() == 0:
    torch.save(network.state_dict(), "model.pt")
