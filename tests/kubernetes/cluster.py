"""A real one-node Kubernetes in private user, network, mount, PID and cgroup namespaces, with no route out."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.e2e.conftest import until
from tests.kubernetes import image

TOOLS = Path(sys.prefix, "kubernetes").resolve()
"""Filled by install.sh."""


class Cluster:
    def __init__(self, home):
        self.home = home
        self.pid = None
        self.env = {
            "PATH": f"{TOOLS}/conda/bin:{TOOLS}/deb/usr/bin:{TOOLS}/deb/usr/sbin:/usr/bin:/usr/sbin",
            "LD_LIBRARY_PATH": f"{TOOLS}/deb{image.LIBRARIES}",
            "KUBECONFIG": str(home / "kubeconfig"),
            "HOME": str(home),
            "TOOLS": str(TOOLS),
        }

    @contextmanager
    def running(self):
        assert (TOOLS / "deb").is_dir(), "Kubernetes is not installed: use ./tests/run --kubernetes"
        image.write_image(self.home, TOOLS)
        image.write_runtime_spec(self.home, TOOLS)
        script = 'echo; read -r _ && exec unshare -nmpuiCf --kill-child --mount-proc bash "$0" >node.log 2>&1'
        command = ["unshare", "-U", "sh", "-c", script, Path(__file__).with_name("node.sh")]
        with ExitStack() as stack:
            cgroup = stack.enter_context(child_cgroup())
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            node = stack.enter_context(
                subprocess.Popen(command, cwd=self.home, env=self.env, start_new_session=True, **pipes)
            )
            stack.callback(node.kill)
            node.stdout.readline()  # the user namespace exists
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{node.pid}/{name}").write_text("0 0 65536")
            (cgroup / "cgroup.procs").write_text(str(node.pid))
            node.stdin.write(b"\n")
            until("the API server", lambda: (self.home / "started").exists() or node.poll() is not None, 200, 0.2)
            assert node.poll() is None, (self.home / "node.log").read_text()
            self.pid = subprocess.check_output(["pgrep", "-P", str(node.pid)], text=True).strip()
            assert self.run("ip", "route", "show", "default") == ""
            yield self

    def run(self, *command, text=""):
        inside = ["nsenter", "-t", self.pid, "-U", "-n", "-m", "-p", *command]
        done = subprocess.run(
            inside, env=self.env, input=text, capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def kubectl(self, *arguments, text=""):
        return self.run("kubectl", *arguments, text=text)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def add_volume(self, name, mode):
        path = self.home / name
        path.mkdir()
        os.chown(path, 1000, 1000)
        spec = {"capacity": {"storage": "1Ti"}, "accessModes": [mode], "hostPath": {"path": str(path)}}
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
        self.kubectl("create", "-f", "-", text=json.dumps(volume))

    def add_local_claim(self, name):
        """Create a claim and return its folder. Unlike a hostPath volume, a local one is subject to `fsGroup`."""
        path = self.home / f"volume-{name}"
        path.mkdir()
        size = {"storage": "1Gi"}
        common = {"accessModes": ["ReadWriteMany"], "storageClassName": name}
        any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        place = {"local": {"path": str(path)}, "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}}}
        specs = {
            "PersistentVolume": common | place | {"capacity": size},
            "PersistentVolumeClaim": common | {"resources": {"requests": size}},
        }
        for kind, spec in specs.items():
            manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
            self.kubectl("create", "-f", "-", text=json.dumps(manifest))
        return path

    def serve_dns(self, service):
        """dnsmasq stands in for CoreDNS, with no upstream server. It also serves the files in `hosts`."""
        (hosts := self.home / "hosts").mkdir()
        record = f"{service}.default.svc.cluster.local,{self.get('service', service)['spec']['clusterIP']}"
        self.run(
            "dnsmasq",
            "-C",
            "/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
            "--user=root",
            f"--hostsdir={hosts}",
            f"--host-record={record}",
        )

    def until(self, what, check, within_s=90):
        try:
            return until(what, check, within_s, every_s=1)
        except AssertionError as error:
            logs = self.run("sh", "-c", "tail -n 25 /var/log/pods/*/*/*.log || true")
            raise AssertionError(f"{error}\n{self.kubectl('get', 'jobs,pods,events')}\n{logs}") from None


@contextmanager
def child_cgroup():
    """A cgroup below this process's own, as the root of the cluster's cgroup namespace."""
    mount = subprocess.check_output(["findmnt", "-fnt", "cgroup2", "-o", "TARGET"], text=True).strip()
    own = next(line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::"))
    cgroup = Path(mount, own, f"zrun-kubernetes-{os.getpid()}")
    cgroup.mkdir()
    try:
        yield cgroup
    finally:
        until("the cluster's end", lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
        for path, _, _ in os.walk(cgroup, topdown=False):
            Path(path).rmdir()
