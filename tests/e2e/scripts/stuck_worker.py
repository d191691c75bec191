"""An unedited script in which one of rank 0's loader workers blocks until the FIFO `continue` is opened."""

import os

import torch
import torch.distributed as dist


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 160

    def __getitem__(self, index):
        if (rank, index) == (0, 120):
            os.mkfifo("continue")
            os.close(os.open("continue", os.O_RDONLY))  # STUCK
        return torch.randn(8)


dist.init_process_group("gloo")
rank = dist.get_rank()
layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 8))
model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=1e-4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for batch in torch.utils.data.DataLoader(Rows(), batch_size=4, num_workers=2):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
