"""Ray Train on a local cluster. A run with the same name and storage continues from its last reported checkpoint."""

import os
import tempfile
from pathlib import Path

import ray
import torch
from ray import train
from ray.train.torch import TorchTrainer, prepare_data_loader, prepare_model
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 6


def train_on_worker():
    torch.manual_seed(0)
    points = torch.randn(80, 4)
    rows = TensorDataset(points, points.sum(dim=1, keepdim=True))
    loader = prepare_data_loader(DataLoader(rows, batch_size=4, shuffle=True))
    network = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))
    model = prepare_model(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    epochs_done = 0
    if checkpoint := train.get_checkpoint():
        with checkpoint.as_directory() as folder:
            state = torch.load(Path(folder, "state.pt"))
        network.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        epochs_done = state["epochs_done"]

    is_first_rank = train.get_context().get_world_rank() == 0
    for epoch in range(epochs_done, EPOCHS):
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs), targets)
            loss.backward()
            optimizer.step()
        with tempfile.TemporaryDirectory() as folder:
            checkpoint = None
            if is_first_rank:
                state = {"model": network.state_dict(), "optimizer": optimizer.state_dict(), "epochs_done": epoch + 1}
                torch.save(state, Path(folder, "state.pt"))
                checkpoint = train.Checkpoint.from_directory(folder)
            train.report({"loss": loss.item()}, checkpoint=checkpoint)
        train.get_all_reported_checkpoints()  # waits until Ray has recorded the checkpoint, which it does by polling


ray.init(
    address="local",
    num_cpus=2,
    include_dashboard=False,
    object_store_memory=100 * 2**20,
    _temp_dir=str(Path(os.environ["TOOL_TRIAL"]).parent),  # the test's own folder is too long for Ray's sockets
)
result = TorchTrainer(
    train_on_worker,
    scaling_config=train.ScalingConfig(num_workers=2),
    run_config=train.RunConfig(name="sums", storage_path=str(Path("output").resolve())),
).fit()
torch.save(torch.load(Path(result.checkpoint.path, "state.pt"))["model"], "model.pt")
