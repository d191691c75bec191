"""The ways to start a row's job, and what a preemption, a lost node and another size mean for each."""

import json
import shutil
import signal
from pathlib import Path

from tests.clusters.slurm import Slurm, environment, kill
from tests.combinations.reference import command
from tests.e2e.conftest import Job
from tests.e2e.two_agents.conftest import Cluster, ClusterJob
from tests.stories.run import BIN
from tests.support.clusters.tasks import JobOfTasks
from tests.support.scheduler_signals import signal_all
from tests.support.servers import free_ports

PREEMPTED = 105


def choose_start(row):
    if row.start == "slurm":
        return OnSlurm
    if row.start == "tasks":
        return AsTasks
    if row.start == "launcher":
        return InFrontOfLauncher
    if row.nodes > 1:
        return OnOwnCluster
    return FromJobFile


class Start:
    """Call `begin` first and `end` last. Each event lets the held rank go on, and does what the user would have to."""

    def __init__(self, row, folder, env):
        self.row = row
        self.job = Job(folder, env)

    def begin(self):
        self.launch(self.row.nodes, 2 // self.row.nodes)

    def launch(self, nodes, ranks_per_node):
        raise NotImplementedError

    def end(self):
        self.job.end()
        for run in self.job.folder.glob("runs/*"):
            for memory in Path("/dev/shm").glob(f"zrun-{run.name}-*"):  # a lost node cannot remove its own
                shutil.rmtree(memory, ignore_errors=True)

    def order(self, text):
        """Tell the held rank how to go on; see scripts/witness.py."""
        partial = self.job.folder / ".order.new"
        partial.write_text(text)
        partial.replace(self.job.folder / ".order")

    def terminate_all(self):
        signal_all(self.job)
        self._wait_until_preempted()
        self.launch(1, 2)

    def resize(self):
        self.job.launches[-1].terminate()
        self._wait_until_preempted()
        self.launch(1, self.row.final_ranks)

    def _wait_until_preempted(self):
        self._release_once_stopping()
        assert self.job.finish() == PREEMPTED

    def _release_once_stopping(self):
        self.job.until("the start of the preemption", lambda: self.job.status().get("state") != "RUNNING")
        self.order("slow")

    def _settings(self):
        """Every other field has its default."""
        settings = {}
        if self.row.event == "hang":
            settings["watchdog.patience"] = "8s"
        if self.row.snapshots == "none" and self.row.loop != "dcp":
            settings["checkpoint.memory_every"] = "off"
        return settings

    def _power_off(self, node):
        """Kill every process that was started with this ROW_NODE. None may tell of another's end."""

        def is_gone():
            pids = [pid for pid in self.job.processes() if f"ROW_NODE={node}".encode() in environment(pid)]
            kill(pids, signal.SIGSTOP)
            kill(pids)
            return not pids

        self.job.until("the end of the node's processes", is_gone)


class InFrontOfLauncher(Start):
    """`zrun torchrun …` on each node. A lost node comes back, and its command is given again."""

    def begin(self):
        (self.port,) = free_ports(1)
        super().begin()

    def launch(self, nodes, ranks_per_node):
        options = []
        if nodes * ranks_per_node != 2:  # with another size, it is another command
            options.append(f"--resume={self.job.run_dir.name}")
        for node in range(nodes):
            self._launch_node(node, ranks_per_node, options)

    def lose_node(self):
        self._power_off(1)
        self._launch_node(1, 1, [])

    def _launch_node(self, node, ranks, options):
        settings = [f"--set={name}={value}" for name, value in self._settings().items()]
        torchrun = [BIN / "torchrun", f"--nproc-per-node={ranks}", f"--master-port={self.port}"]
        if self.row.nodes > 1:
            torchrun += ["--nnodes=2", f"--node-rank={node}", "--master-addr=127.0.0.1"]

        self.job.env["ROW_NODE"] = str(node)
        self.job.in_background(*options, *settings, *torchrun, *command(self.row))


class AsTasks(Start):
    """`srun zrun python train.py` on a real Slurm, with one task per rank. If the step ends, srun is given again."""

    PLACE = (
        "RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS LOCAL_RANK=$SLURM_LOCALID LOCAL_WORLD_SIZE=$SLURM_NTASKS_PER_NODE"
    )
    """What a user derives from Slurm's variables for a script that reads torchrun's."""

    def __init__(self, row, folder, env):
        super().__init__(row, folder, env)
        self.slurm = Slurm(folder.with_name("slurm"), kill_wait_s=30)
        meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(1)[0])}
        self.job = JobOfTasks(folder, env | meeting | {"SLURM_CONF": self.slurm.env["SLURM_CONF"]})

    def begin(self):
        self.slurm.start()
        hosts = 2 if self.row.event == "node" else 1
        self.launch(hosts, 2 // hosts)

    def launch(self, nodes, ranks_per_node):
        options = [f"--set={name}={value}" for name, value in self._settings().items()]
        if nodes * ranks_per_node != 2:
            options.append(f"--resume={self.job.run_dir.name}")

        srun = ("srun", "--job-name=row", f"--nodes={nodes}", f"--ntasks-per-node={ranks_per_node}", "--gres=gpu:3")
        self.job.inside = (*srun, "bash", "-c", f'{self.PLACE} exec "$@"', "task")
        self.job.in_background(*options, BIN / "python", *command(self.row))
        self.job.inside = ()

    def terminate_all(self):
        self.slurm.command("scancel", "--signal=TERM", self.slurm.command("squeue", "-h", "-o", "%i"))
        self._wait_until_preempted()
        self.launch(1, self.row.final_ranks)

    def resize(self):
        self.terminate_all()

    def lose_node(self):
        host = self.job.verdict["attempts"][0]["nodes"][1].partition("-")[2]
        self.slurm.lose_node(host)
        self.job.until("the incident", lambda: self.job.verdict["incidents"])
        self.slurm.command("scontrol", "update", f"NodeName={host}", "State=DOWN", "Reason=Not responding")
        self.job.finish()
        self.slurm.until("an empty queue", lambda: not self.slurm.command("squeue", "-h"))
        self.launch(2, 1)

    def end(self):
        self.slurm.stop()
        super().end()


class FromJobFile(Start):
    """`zrun launch job.yaml` on one machine."""

    options = ()

    def launch(self, nodes, ranks_per_node):
        fields = {"name": "row", "run": command(self.row), "nodes": nodes, "nproc_per_node": ranks_per_node}
        (self.job.folder / "job.yaml").write_text(json.dumps(fields | self._settings(), indent=2))
        self.job.start(*self.options)


class OnOwnCluster(FromJobFile):
    """The same with a standing coordinator and two agents. A new node joins in place of the lost one."""

    def __init__(self, row, folder, env):
        super().__init__(row, folder, env)
        self.cluster = Cluster(folder, env)
        self.job = ClusterJob(folder, env)

    def begin(self):
        self.cluster.start_coordinator()
        self.cluster.start_agent("a")
        self.cluster.start_agent("b")
        super().begin()

    def lose_node(self):
        self.cluster.kill("b")
        self.cluster.start_agent("c")

    def end(self):
        self.cluster.end()
        super().end()


class OnSlurm(FromJobFile):
    """`zrun launch --on slurm job.yaml` on two nodes of a real Slurm. The user does nothing more."""

    options = ("--on", "slurm")

    def __init__(self, row, folder, env):
        super().__init__(row, folder, env)
        self.slurm = Slurm(folder.with_name("slurm"), kill_wait_s=30)  # Slurm's default
        self.job.env["SLURM_CONF"] = self.slurm.env["SLURM_CONF"]

    def begin(self):
        self.slurm.start()
        self.launch("1:2" if self.row.is_elastic else 2, 1)

    def terminate_all(self):
        """Slurm does the same when it preempts a job under PreemptMode=REQUEUE."""
        self.slurm.command("scontrol", "requeue", self.slurm.command("squeue", "-h", "-o", "%i"))
        self._release_once_stopping()

    def lose_node(self):
        """The first node, which has the coordinator."""
        self._fail_node(self.slurm.command("squeue", "-h", "-o", "%B"))

    def resize(self):
        self._fail_node(self.job.verdict["attempts"][0]["nodes"][1])

    def end(self):
        self.slurm.stop()
        super().end()

    def _fail_node(self, node):
        self.slurm.lose_node(node)
        # Slurm would do this by itself after SlurmdTimeout.
        self.slurm.command("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=Not responding")
