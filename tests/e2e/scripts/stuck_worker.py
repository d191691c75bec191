"""An unedited script in which one of rank 0's loader workers blocks until the FIFO `continue` is opened."""

import os
import sys

import torch
import torch.distributed as dist


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 160

    def __getitem__(self, index):
        if (os.environ["RANK"], index) == ("0", 120):
            os.mkfifo("continue")
            os.close(os.open("continue", os.O_RDONLY))  # STUCK
        return torch.randn(8)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 8))
    model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=1e-4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for batch in torch.utils.data.DataLoader(Rows(), batch_size=4, num_workers=2, multiprocessing_context=sys.argv[1]):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
