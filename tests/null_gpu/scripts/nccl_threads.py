"""Checks what NCCL's own threads do on two ranks. Needs NULL_GPU_NETWORK=1."""

import os
import time

import torch
import torch.distributed as dist

from zrun.agent.host.tcp_traffic import tcp_bytes
from zrun.agent.monitor.sampler import find_native_sockets
from zrun.core.host import procfs

LOOPBACK = "0100007F:"
STORE_PORT = int(os.environ["MASTER_PORT"])


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def native_bytes():
    native = find_native_sockets(os.getpid())
    return {inode: count for inode, count in tcp_bytes(STORE_PORT).items() if inode in native}


def spun_s():
    return max(thread.cpu_s for thread in procfs.read_threads(os.getpid()) if thread.pid != os.getpid())


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
earlier = procfs.sockets_of(os.getpid())
dist.init_process_group("nccl")
store = dist.distributed_c10d._get_default_store()
value = torch.ones(1).cuda()
dist.all_reduce(value)
torch.cuda.synchronize()

until(lambda: any(count >= 300 for count in native_bytes().values()))
opened = find_native_sockets(os.getpid()) - earlier
rows = [row for row in procfs.socket_table("tcp") if int(row[9]) in opened]
addresses = [row[1] for row in rows if not row[2].endswith(f":{STORE_PORT:04X}")]
assert len(addresses) >= 2, addresses
assert all(address.startswith(LOOPBACK) for address in addresses), addresses

if dist.get_rank() == 0:
    before_s = spun_s()
    work = dist.all_reduce(value, async_op=True)
    until(lambda: spun_s() > before_s + 0.5)
    store.set("has spun", "")
    work.wait()
else:
    store.wait(["has spun"])
    dist.all_reduce(value)
torch.cuda.synchronize()
dist.destroy_process_group()
print("checked")
