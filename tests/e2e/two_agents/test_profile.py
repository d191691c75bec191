"""`zrun profile` of an unedited script's rank on the second node, under `observe`."""

import json
from pathlib import Path

SCRIPT = """
import pathlib, time, torch, torch.distributed as dist

export = torch.profiler.profile.export_chrome_trace
torch.profiler.profile.export_chrome_trace = lambda *args: (time.sleep(5), export(*args))  # a large trace
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
enough = torch.zeros(1)
while not enough:
    optimizer.zero_grad()
    model(torch.ones(256, 256)).mean().backward()
    optimizer.step()
    time.sleep(0.05)
    dist.all_reduce(enough.fill_(pathlib.Path("enough").exists()))
"""


def test_a_rank_on_another_node_is_profiled_and_its_pause_is_no_hang(make_cluster, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    job = make_cluster("a", "b").job(str(tmp_path / "train.py"), extra="observe: true\nwatchdog: {step: 3s}\n")
    job.start()
    job.wait_for_step(10)
    done = job.zrun("profile", "--rank", "1", "--steps", "4", "--json")
    assert done.returncode == 0, done.stderr
    profile = json.loads(done.stdout)
    assert (profile["rank"], profile["node"], profile["steps"]) == (1, "b", 4)
    assert [one["calls"] for one in profile["operators"] if one["name"] == "aten::addmm"] == [4]
    events = json.loads(Path(profile["trace"]).read_text())["traceEvents"]
    assert sum(event.get("name") == "aten::addmm" for event in events) == 4
    assert "has no rank 2" in job.zrun("profile", "--rank", "2").stderr
    (job.folder / "enough").touch()
    assert job.finish() == 0, job.story()
    assert job.verdict["incidents"] == []
