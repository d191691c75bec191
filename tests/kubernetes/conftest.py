"""A cluster with deploy/kubernetes applied unchanged, as docs/reference/kubernetes.md describes."""

import compileall
import secrets

import pytest
from tests.kubernetes.cluster import Cluster
from tests.kubernetes.image import ROOT


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory):
    for source in ("runner", "agent"):
        compileall.compile_dir(ROOT / source, quiet=1)  # pods cannot write bytecode
    with Cluster(tmp_path_factory.mktemp("kubernetes")).running() as cluster:
        cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        cluster.add_volume("journal", "ReadWriteOnce")
        cluster.add_volume("runs", "ReadWriteMany")
        cluster.kubectl("create", "secret", "generic", "zrun-token", f"--from-literal=token={secrets.token_hex(32)}")
        cluster.kubectl("apply", "-k", ROOT / "deploy/kubernetes")
        cluster.serve_dns("zrun-coordinator")
        cluster.until(
            "the coordinator", lambda: cluster.get("deployment", "zrun-coordinator")["status"].get("readyReplicas"), 60
        )
        yield cluster
