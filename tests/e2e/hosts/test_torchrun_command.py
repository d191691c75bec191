"""The same torchrun command line on two network namespaces, with the word `torchrun` replaced by `zrun`."""

import json
import os
import re
import signal
import subprocess
import sys

import httpx2
import pytest
from playwright.sync_api import expect
from tests.dashboard.conftest import SLOW_MS, browser  # noqa: F401 - a fixture
from tests.e2e.conftest import SCRIPTS, ZRUN, until
from tests.e2e.hosts.conftest import Hosts
from tests.e2e.two_agents.conftest import HEAD, LONG_S
from tests.support.e2e.script_lines import line_of

from zrun.formats.checkpoint.directory import newest_complete, scan
from zrun.formats.checkpoint.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.system("root", "ip", "nsenter"), pytest.mark.timeout(1200)]

TRAIN = """
import os, signal, sys, torch

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
rank = torch.distributed.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(30):
    if step == 20 and "hang" in sys.argv and rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGSTOP)
    optimizer.zero_grad()
    model(torch.rand(4, 8) + rank).square().mean().backward()
    optimizer.step()
print("result", rank, os.environ["MACHINE"], sys.argv[1:], model.module.bias.item())
torch.distributed.destroy_process_group()
"""


@pytest.fixture
def hosts(tmp_path):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("ZRUN_")}
    (tmp_path / "train.py").write_text(TRAIN)
    made = Hosts(tmp_path, variables | {"XDG_STATE_HOME": str(tmp_path / "state"), "OMP_NUM_THREADS": "1"}, ("b",))
    yield made
    made.end()


def start_on(hosts, name, command, *, unshared=False):
    """`command` may contain {first}, the first node's address, and {rank}. The output goes to NAME.log."""
    words = command.format(first=hosts.addresses[HEAD], rank=list(hosts.addresses).index(name)).split()
    own_disk = ["unshare", "-m", "sh", "-c", 'mkdir -p runs && mount -t tmpfs none runs && exec "$@"', "-"]
    argv = [*hosts.inside(name), *(own_disk if unshared else []), *ZRUN, *words]
    with (hosts.folder / f"{name}.log").open("w") as log:
        process = subprocess.Popen(argv, cwd=hosts.folder, env=hosts.env | {"MACHINE": name}, stdout=log, stderr=log)
    hosts.begun.append(process)
    return process


def run_on_both(hosts, command, *, code=0, unshared=False):
    """Return each node's output."""
    processes = [start_on(hosts, name, command, unshared=unshared) for name in (HEAD, "b")]
    codes = [process.wait(LONG_S) for process in processes]
    outputs = [(hosts.folder / f"{name}.log").read_text() for name in (HEAD, "b")]
    assert codes == [code, code], "\n".join(outputs)
    return outputs


def results(outputs):
    return [re.findall(r"result (.*)", output) for output in outputs]


@pytest.mark.extended
@pytest.mark.system("chromium")
def test_a_hung_rank_is_named_and_restarted_and_its_incident_opens_after_the_job(hosts, browser):  # noqa: F811
    outputs = run_on_both(hosts, "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint {first}:29400 train.py hang")
    (first,), (second,) = results(outputs)
    assert (first.split()[:2], second.split()[:2]) == (["0", HEAD], ["1", "b"])
    assert first.split()[-1] == second.split()[-1]
    (run,) = (hosts.folder / "runs").glob("train-*")
    incidents = json.loads((run / "verdict.json").read_text())["incidents"]
    hang = next(one for one in incidents if one["class"] == "hang" and not one["suspicion"])
    assert hang["rank"] == 1
    assert re.search(r"RECOVERING: .*rank 1", outputs[0])

    with subprocess.Popen([*ZRUN, "dashboard"], env=hosts.env, stdout=subprocess.PIPE, text=True) as dashboard:
        try:
            url = dashboard.stdout.readline().strip()
            address = url.partition("/login")[0]
            assert httpx2.get(f"{address}/api/jobs", trust_env=False, timeout=LONG_S).status_code == 401
            page = browser.new_page()
            page.set_default_timeout(SLOW_MS)
            page.goto(url)
            page.locator(f".incident-list a[href$='/incidents/{hang['id']}']").click()
            expect(page.get_by_role("heading", name="rank 1").first).to_contain_text("stopped", timeout=SLOW_MS)
            page.close()
        finally:
            dashboard.terminate()


@pytest.mark.long
def test_a_trainers_deadlocked_loader_on_the_second_node_is_ended_on_default_settings(hosts):
    script = SCRIPTS / "locked_loader.py"
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-addr", "127.0.0.1"]
    bare = subprocess.check_output([*hosts.inside(HEAD), *torchrun, script], cwd=hosts.folder, env=hosts.env, text=True)

    command = f"--nnodes 2 --node-rank {{rank}} --master-addr {{first}} {script} deadlock"
    processes = [start_on(hosts, name, command) for name in (HEAD, "b")]
    codes = [process.wait(600) for process in processes]
    output = (hosts.folder / f"{HEAD}.log").read_text()
    assert codes == [0, 0], output
    place = line_of("locked_loader.py", "STUCK")
    cause = rf"rank 1's loader worker is deadlocked at \S*{place} on node \S+"
    assert re.search(rf"suspected hang: {cause}\n(?:  .*\n)+  next +zrun restarts the job at", output)
    # Without zrun, the ranks would wait for Trainer's timeout of 30 minutes.
    assert re.search(rf"RECOVERING: {cause}; ended after [23]m", output)
    assert re.findall(r"result (\[\[.*?]])", output)[0] in bare


@pytest.mark.long
def test_static_nodes_without_shared_storage_keep_their_own_arguments_and_environment(hosts):
    hosts.env |= {"ZRUN_TOKEN": "0123456789abcdef", "PET_NNODES": "2"}
    command = "--node_rank={rank} --master_addr={first} train.py --shard {rank}"
    (first,), (second,) = results(run_on_both(hosts, command, unshared=True))
    bias = first.split()[-1]
    assert (first, second) == (f"0 {HEAD} ['--shard', '0'] {bias}", f"1 b ['--shard', '1'] {bias}")


@pytest.mark.long
def test_a_session_refuses_unshared_checkpoints_of_sharded_state_and_every_node_fails(hosts):
    hosts.env |= {"ZRUN_TOKEN": "0123456789abcdef"}
    sharded = "torch.distributed.optim.ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD,"
    script = GATED.replace("torch.optim.SGD(model.parameters(),", sharded)
    (hosts.folder / "sharded.py").write_text(f"import torch.distributed.optim{script}")
    assert "--set checkpoint.dir=" in run_on_both(hosts, f"{STATIC} sharded.py", code=100, unshared=True)[0]


STATIC = "--nnodes 2 --node-rank {rank} --master-addr {first}"
C10D = "--nnodes 2 --rdzv-backend c10d --rdzv-endpoint {first}"
GATED = """
import os, time, torch
from zrun.worker import Session

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=12):
        model(torch.rand(2, 4)).sum().backward()
        optimizer.step()
        print("result", step, flush=True)
        while step == 8 and not os.path.exists("open"):
            time.sleep(0.1)
torch.distributed.destroy_process_group()
"""


def test_nodes_that_cannot_share_a_token_all_refuse_with_the_lines_to_add(hosts):
    for output in run_on_both(hosts, f"{STATIC} train.py", code=4, unshared=True):
        assert "valueFrom: {secretKeyRef:" in output


@pytest.mark.long
@pytest.mark.parametrize("options", [STATIC, C10D], ids=["static", "c10d"])
def test_a_replaced_first_pod_resumes_from_the_checkpoint_directory_with_the_surviving_pod(hosts, options):
    hosts.env |= {"ZRUN_TOKEN": "0123456789abcdef"}
    (hosts.folder / "gated.py").write_text(GATED)
    volume = hosts.folder / "volume"
    command = f"{options} --set checkpoint.dir={volume} --set checkpoint.every=5steps gated.py"
    _, second = (start_on(hosts, name, command, unshared=True) for name in (HEAD, "b"))
    until(
        "step 8",
        lambda: "result 8" in (hosts.folder / "b.log").read_text() and (volume / "step-000005").exists(),
        LONG_S,
    )
    hosts.signal_all(HEAD, signal.SIGSTOP)
    hosts.signal_all(HEAD, signal.SIGKILL)
    (hosts.folder / "open").touch()
    codes = [start_on(hosts, HEAD, command, unshared=True).wait(LONG_S), second.wait(LONG_S)]
    outputs = [(hosts.folder / f"{name}.log").read_text() for name in (HEAD, "b")]
    assert codes == [0, 0], "\n".join(outputs)
    assert "resuming it" in outputs[0]
    first, survivor = results(outputs)
    assert int(first[0]) > 5
    assert first[-1] == survivor[-1] == "12"


@pytest.mark.long
@pytest.mark.parametrize("fate", ["replaced", "cut off"])
def test_the_second_node_writes_its_snapshot_when_the_first_is_gone(hosts, fate):
    hosts.env |= {"ZRUN_TOKEN": "0123456789abcdef"}
    # Snapshots are 5 s apart on several nodes. The steps are slow until the gate, so that the first has its mirror.
    (hosts.folder / "gated.py").write_text(GATED.replace("optimizer.step()", "optimizer.step(); time.sleep(step < 8)"))
    volume = hosts.folder / "volume"
    command = f"{STATIC} --set checkpoint.dir={volume} --set restart.lease=20s gated.py"
    first, second = (start_on(hosts, name, command, unshared=True) for name in (HEAD, "b"))
    until("step 8", lambda: "result 8" in (hosts.folder / "b.log").read_text(), LONG_S)

    if fate == "replaced":
        hosts.signal_all(HEAD, signal.SIGSTOP)
        hosts.signal_all(HEAD, signal.SIGKILL)
        first = start_on(hosts, HEAD, command, unshared=True)
    else:
        hosts.unplug(HEAD)
    step = until("the written snapshot", lambda: newest_complete(volume), 120)
    hosts.plug(HEAD)
    (hosts.folder / "open").touch()

    codes = [first.wait(LONG_S), second.wait(LONG_S)]
    output = (hosts.folder / f"{HEAD}.log").read_text()
    assert codes == [0, 0], output
    assert int(re.search(r"resumed at step (\d+)", output)[1]) >= step
    assert not any(verify(checkpoint.path).problems for checkpoint in scan(volume))


@pytest.mark.long
@pytest.mark.system("nft")
def test_only_the_master_port_is_open_outside_the_ranks_network_and_a_proxy_is_set(hosts):
    spaces = [hosts.space(name) for name in (HEAD, "b")]
    commands = [f"-n {spaces[0]} link add ib0 type veth peer name ib0 netns {spaces[1]}"]
    for number, space in enumerate(spaces, 1):
        commands += [f"-n {space} address add 100.64.0.{number}/24 dev ib0", f"-n {space} link set ib0 up"]
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
    for name in (HEAD, "b"):
        hosts.drop(name, "oifname eth0 tcp dport != 29499-29500 tcp sport != 29499-29500")  # nft merges plain ones
    hosts.env |= {"GLOO_SOCKET_IFNAME": "ib0", "NCCL_SOCKET_IFNAME": "ib0", "http_proxy": "http://127.0.0.1:9"}
    assert [len(found) for found in results(run_on_both(hosts, f"{STATIC} train.py"))] == [1, 1]


@pytest.mark.long
def test_three_nodes_with_one_host_name_start_although_the_first_is_known_by_another_address(tmp_path, hosts):
    three = Hosts(tmp_path, hosts.env, ("b", "c"))
    try:
        subprocess.run(["ip", "-n", three.space(HEAD), "address", "add", "10.99.0.1/24", "dev", "lo"], check=True)
        commands = {HEAD: C10D.replace("{first}", "10.99.0.1"), "b": C10D, "c": C10D}
        processes = [start_on(three, name, f"{command} --nnodes 3 train.py") for name, command in commands.items()]
        codes = [process.wait(LONG_S) for process in processes]
        outputs = [(tmp_path / f"{name}.log").read_text() for name in commands]
        assert codes == [0, 0, 0], "\n".join(outputs)
        assert sorted(found.split()[0] for (found,) in results(outputs)) == ["0", "1", "2"]
    finally:
        three.end()


UNEVEN = """
import os, signal, torch
from zrun.worker import Session

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=12):
        if (step, os.environ["RANK"], os.environ["ZRUN_ATTEMPT"]) == (9, "2", "1"):
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.rand(2, 4)).sum().backward()
        optimizer.step()
names = "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "WORLD_SIZE"
print("result " + " ".join(os.environ[name] for name in names) + "\\n", end="")
torch.distributed.destroy_process_group()
"""


@pytest.mark.long
def test_three_ranks_on_two_nodes_are_numbered_as_by_torchrun_and_resume_from_memory(hosts):
    (hosts.folder / "uneven.py").write_text(UNEVEN)
    command = f"{STATIC} --set checkpoint.memory_every=1step uneven.py"
    processes = [start_on(hosts, name, f"--nproc-per-node {n} {command}") for name, n in ((HEAD, 1), ("b", 2))]
    codes = [process.wait(LONG_S) for process in processes]
    outputs = [(hosts.folder / f"{name}.log").read_text() for name in (HEAD, "b")]
    assert codes == [0, 0], "\n".join(outputs)
    assert [sorted(found) for found in results(outputs)] == [["0 0 1 0 3"], ["1 0 2 1 3", "2 1 2 1 3"]]
    verdict = json.loads(next(hosts.folder.glob("runs/*/verdict.json")).read_text())
    assert [(one["rank"], one["node"][:2]) for one in verdict["incidents"] if not one["suspicion"]] == [(2, "1-")]
    assert verdict["attempts"][1]["resumed_from"]["tier"] in {"memory", "peer"}
