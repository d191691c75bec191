"""Manifests are valid according to the Kubernetes schemas and the JobSet and Trainer models.

tests/kubernetes runs them on a real cluster.
"""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click
import kubernetes_validate
import pytest
from kubeflow_trainer_api.models.jobset_v1alpha2_job_set import JobsetV1alpha2JobSet
from kubeflow_trainer_api.models.trainer_v1alpha1_train_job import TrainerV1alpha1TrainJob
from kubeflow_trainer_api.models.trainer_v1alpha1_training_runtime import TrainerV1alpha1TrainingRuntime
from ruamel.yaml import YAML

from zrun.cli.commands.table import COMMANDS
from zrun.cli.main import main
from zrun.core.auth.tokens import read
from zrun.core.auth.workload import Workload
from zrun.core.errors import Exit
from zrun.core.states import JobState, exit_code_of
from zrun.render.job import FINAL_CODES, dump_manifests
from zrun.render.pods import ClusterConfig, build_pod
from zrun.spec.job import JobSpec, Placement
from zrun.spec.load import load_job

ROOT = Path(__file__).resolve().parents[2]
BASE = ROOT / "deploy" / "kubernetes"
MODELS = {
    "JobSet": JobsetV1alpha2JobSet,
    "TrainJob": TrainerV1alpha1TrainJob,
    "TrainingRuntime": TrainerV1alpha1TrainingRuntime,
}
JOB = """
name: llama
nodes: 4
run: train.py --lr 3e-4   # as in the paper
secrets: [WANDB_API_KEY]
resources: {gpus: 8, memory: 512GiB, shm: 64GiB}
preempt: {grace: 5m}
"""


def documents(text: str) -> list[dict[str, Any]]:
    return [one for one in YAML(typ="safe", pure=True).load_all(text) if one]


def base() -> list[dict[str, Any]]:
    names = next(iter(documents((BASE / "kustomization.yaml").read_text())))["resources"]
    return [one for name in names for one in documents((BASE / name).read_text())]


def check(one: dict[str, Any]) -> None:
    """By the API's own schema; a field that it does not know would be dropped without a word."""
    model = MODELS.get(one["kind"])
    if model is None:
        kubernetes_validate.validate(one, "1.31", strict=True)
        return
    made = model.from_dict(one)
    assert made is not None
    assert made.to_dict() == one
    for job in jobs(one):
        kubernetes_validate.validate(
            {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "x"}, **job["template"]}, "1.31", strict=True
        )


def jobs(one: dict[str, Any]) -> list[dict[str, Any]]:
    spec = one.get("spec", {})
    spec = spec.get("template", {}).get("spec", spec)
    found: list[dict[str, Any]] = spec.get("replicatedJobs", [])
    return found


def pods(one: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for job in jobs(one):
        yield job["template"]["spec"]["template"]["spec"]
    if one["kind"] in {"Deployment", "Job"}:
        yield one["spec"]["template"]["spec"]


@pytest.fixture
def rendered(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    """`rendered("jobset", "--image=x")`: the documents that `zrun render` prints."""

    def render(target: str, *options: str, also: Sequence[str] = (), job: str = JOB) -> list[dict[str, Any]]:
        (tmp_path / "job.yaml").write_text(job)
        (tmp_path / "train.py").touch()
        assert main(["render", "--to", target, str(tmp_path / "job.yaml"), *also, "--", *options]) == 0
        return documents(capsys.readouterr().out)

    return render


@pytest.mark.parametrize("target", ["job", "jobset", "trainjob"])
def test_rendered_manifests_match_the_api_schemas(rendered: Any, target: str) -> None:
    made = rendered(target, "--image=registry.example/llama:1", "--queue", "team-a", "--namespace=ml")
    for one in made:
        check(one)
        assert one["metadata"]["namespace"] == "ml"
    assert [one["kind"] for one in made][-1] == {"job": "Job", "jobset": "JobSet", "trainjob": "TrainJob"}[target]
    assert made[-1]["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "team-a"


def test_all_targets_hold_the_same_job_with_a_pod_per_node(rendered: Any) -> None:
    job = rendered("job", "--image=i")[0]["spec"]
    for target in ("jobset", "trainjob"):
        assert [one["template"]["spec"] for one in jobs(rendered(target, "--image=i")[0])] == [job]
    assert (job["parallelism"], job["completions"]) == (4, 4)
    assert job["template"]["metadata"]["annotations"] == {"zrun/job": JOB}
    pod = job["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] == 330
    assert pod["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": 8, "memory": "524288Mi"}
    assert next(one for one in pod["volumes"] if one["name"] == "shm")["emptyDir"]["sizeLimit"] == "65600Mi"
    env = pod["containers"][0]["env"]
    assert env[-1]["valueFrom"]["secretKeyRef"] == {"name": "llama-secrets", "key": "WANDB_API_KEY"}


def test_only_the_end_of_the_job_or_a_refusal_ends_its_jobset(rendered: Any) -> None:
    """A launch that is killed or breaks is no reason to take the agents away from a job that trains."""
    rule = rendered("job")[0]["spec"]["podFailurePolicy"]["rules"][2]
    ends = {
        exit_code_of(state, timed_out=timed) for state in (JobState.FAILED, JobState.STOPPED) for timed in (False, True)
    }
    assert (rule["action"], rule["onExitCodes"]["operator"]) == ("Ignore", "NotIn")
    assert set(rule["onExitCodes"]["values"]) == ends | {Exit.WRONG_USE, Exit.NOT_ALLOWED}


def test_placement_becomes_node_affinity() -> None:
    """A pod on the wrong machine would have the job wait for ever."""
    wanted = Placement(hosts=["gpu-1", "gpu-2"], exclude=["gpu-7"], labels={"zone": "a"})
    spec = JobSpec(name="a", run=["b"], placement=wanted)
    pod = build_pod(spec, ClusterConfig("i"), "", [])["spec"]
    kubernetes_validate.validate(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}, "spec": pod}, "1.31", strict=True
    )
    rule = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    for host, term in zip(wanted.hosts, rule["nodeSelectorTerms"], strict=True):
        assert term["matchExpressions"] == [{"key": "zone", "operator": "In", "values": ["a"]}]
        assert [(one["operator"], one["values"]) for one in term["matchFields"]] == [
            ("In", [host]),
            ("NotIn", ["gpu-7"]),
        ]


def test_a_trainjobs_values_go_to_the_job_that_bears_trainers_label(rendered: Any) -> None:
    runtime, made = rendered("trainjob", "--image=i")
    assert made["spec"]["runtimeRef"]["name"] == runtime["metadata"]["name"]
    assert made["spec"]["trainer"]["numNodes"] == 4
    agents = jobs(runtime)[0]
    assert agents["template"]["metadata"]["labels"] == {"trainer.kubeflow.org/trainjob-ancestor-step": "trainer"}
    assert agents["template"]["spec"]["template"]["spec"]["containers"][0]["name"] == agents["name"] == "node"


def test_an_option_that_no_jobset_has_is_refused_with_those_there_are(tmp_path: Path, capsys: Any) -> None:
    (tmp_path / "job.yaml").write_text(JOB)
    assert main(["render", "--to", "jobset", str(tmp_path / "job.yaml"), "--", "--partition=gpu"]) == Exit.WRONG_USE
    assert "--image" in capsys.readouterr().err


def test_dollars_of_a_value_come_through_kubernetes_as_they_are(rendered: Any) -> None:
    """It puts variables into commands: $(NAME), and $$ for one dollar."""
    (made,) = rendered("jobset", "--image=i", also=["-e", "PRICE=a$$b $(HOME)"])
    (*_, launch) = pods(made)
    assert launch["containers"][0]["command"][-3].replace("$$", "$") == "PRICE=a$$b $(HOME)"


def launched(made: dict[str, Any]) -> dict[str, Any]:
    """The container that launches."""
    container: dict[str, Any] = list(pods(made))[-1]["containers"][0]
    return container


def test_an_inherited_variable_is_rendered_with_its_value(rendered: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMET_MODE", "off")
    (made,) = rendered("jobset", "--image=i", also=["-e", "COMET_MODE", "--set", "seed=1"])
    assert "COMET_MODE=off" in launched(made)["command"]


def test_the_address_of_a_notification_is_handed_in_as_a_secret(rendered: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without it the launch in the pod would refuse the job."""
    monkeypatch.setenv("SLACK_URL", "https://x")
    (made,) = rendered("jobset", job=f"{JOB}notify: [{{on: [failed], url_secret: SLACK_URL}}]\n")
    named = [one["name"] for one in launched(made)["env"] if "secretKeyRef" in one.get("valueFrom", {})]
    assert named == ["WANDB_API_KEY", "SLACK_URL"]


def test_a_folder_beside_the_job_file_is_one_of_the_images_code(rendered: Any) -> None:
    job = f"{JOB}workdir: src\npython: ../.venv/bin/python\n"
    *_, python, _, workdir = launched(rendered("jobset", job=job)[0])["command"]
    assert (python, workdir) == ("python=/workspace/.venv/bin/python", "workdir=/workspace/src")
    assert launched(rendered("jobset", "--workdir=/app", job=job)[0])["command"][-1] == "workdir=/app"


def test_a_job_file_may_be_named_from_a_folder_beside_it(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "notes").mkdir()
    monkeypatch.chdir(tmp_path / "notes")
    assert main(["render", "--to", "jobset", "../job.yaml"]) == 0
    assert launched(documents(capsys.readouterr().out)[0])["command"][-1] == "workdir=/workspace"


def test_words_that_kubectl_takes_for_booleans_stay_words(rendered: Any) -> None:
    """It reads YAML 1.1, where yes and on are true."""
    job = JOB.replace("name: llama", "name: on") + "placement: {labels: {fast: 'yes'}}\n"
    made = rendered("jobset", job=job)[0]
    reader = YAML(typ="safe", pure=True)
    reader.version = (1, 1)
    assert reader.load(dump_manifests(made)) == made


@pytest.mark.parametrize(("name", "output"), [("7b", "must not begin with a digit"), ("a" * 50, "more than 48")])
def test_a_name_that_jobset_refuses_is_refused_before(tmp_path: Path, capsys: Any, name: str, output: str) -> None:
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "train.py").touch()
    argv = ["render", "--to", "jobset", str(tmp_path / "job.yaml"), "--set", f"name={name}"]
    assert main(argv) == Exit.WRONG_USE
    assert output in capsys.readouterr().err


def test_the_base_manifests_match_the_api_schemas() -> None:
    made = base()
    for one in made:
        check(one)
    assert {"Deployment", "Service", "NetworkPolicy", "PersistentVolumeClaim"} == {one["kind"] for one in made}


def test_the_manuals_job_and_runtime_are_valid_and_have_the_same_policies() -> None:
    (job,) = documents((ROOT / "deploy/job.yaml").read_text())
    (runtime,) = documents((ROOT / "deploy/kubeflow-runtime.yaml").read_text())
    check(job)
    check(runtime)
    del launched(job)["command"]
    del launched(runtime)["env"]  # the wait for other pods
    for key in ("podFailurePolicy", "template"):
        assert jobs(runtime)[0]["template"]["spec"][key] == job["spec"][key]
    _, preempted, ends = (rule.get("onExitCodes") for rule in job["spec"]["podFailurePolicy"]["rules"])
    assert preempted["values"] == [Exit.PREEMPTED]
    assert ends["operator"] == "NotIn"
    assert set(ends["values"]).isdisjoint(FINAL_CODES)


@pytest.mark.parametrize(("nodes", "wait_s"), [(1, None), (2, 24 * 3600)])
def test_the_runtimes_pods_wait_a_day_for_each_other(nodes, wait_s, tmp_path, monkeypatch, capsys) -> None:
    (runtime,) = documents((ROOT / "deploy/kubeflow-runtime.yaml").read_text())
    variables = {variable["name"]: variable["value"] for variable in launched(runtime)["env"]}
    variables |= {
        "PET_NNODES": str(nodes),
        "PET_NODE_RANK": "0",
        "PET_MASTER_ADDR": "first",
        "PET_MASTER_PORT": "29500",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()

    assert main(["--dry-run", "train.py"]) == 0
    output = capsys.readouterr()
    Path("job.yaml").write_text(output.out)
    assert load_job(Path("job.yaml")).placement.wait_s == wait_s
    assert ("ignoring --rdzv-conf" in output.err) == (nodes == 1)


def test_the_template_for_openshift_leaves_the_user_and_group_open(rendered: Any) -> None:
    (made,) = rendered("job", f"--pod-template={ROOT}/deploy/openshift/pod.yaml")
    assert next(pods(made))["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


def test_every_pod_is_locked_down(rendered: Any) -> None:
    every = [pod for one in [*base(), *rendered("jobset"), *rendered("trainjob")] for pod in pods(one)]
    assert len(every) == 3
    for pod in every:
        assert pod["automountServiceAccountToken"] is False
        assert pod["securityContext"]["runAsNonRoot"] is True
        for container in [*pod["containers"], *pod.get("initContainers", [])]:
            assert container["securityContext"]["readOnlyRootFilesystem"] is True
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_every_command_in_a_pod_is_one_that_zrun_has(rendered: Any) -> None:
    seen = set()
    for one in [*base(), *rendered("jobset")]:
        for pod in pods(one):
            for container in pod["containers"]:
                program, name, *arguments = container["command"]
                assert program == "zrun"
                seen.add(name)
                command = COMMANDS[name].load()
                known = {option for parameter in command.params for option in parameter.opts}
                assert {word.partition("=")[0] for word in arguments if word.startswith("--")} <= known
                assert isinstance(command, click.Command)
    assert seen == {"coordinator", "launch"}


def test_the_pods_own_notice_takes_precedence_over_the_shared_one(tmp_path: Path) -> None:
    import subprocess

    pod = build_pod(JobSpec(name="a", run=["b"]), ClusterConfig("i"), "", [])["spec"]
    script = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][2]
    annotations, notice = tmp_path / "annotations", tmp_path / "notice"
    script = script.replace("/etc/zrun/pod/annotations", str(annotations)).replace("/run/zrun/notice", str(notice))
    told = {"POD_NAME": "llama-agents-0-1", "NODE_NAME": "gpu-7", "PATH": "/usr/bin:/bin"}

    def output(text: str) -> str:
        annotations.write_text(text)
        subprocess.run(["/bin/sh", "-c", script], env=told, check=True)
        return notice.read_text()

    assert output('zrun/notice="gpu-7 gets a new driver"\nother="x"\n') == "gpu-7 gets a new driver\n"
    assert re.fullmatch(r"Kubernetes ends pod llama-agents-0-1 on gpu-7 \(drain.*\)\n", output('other="x"\n'))


TEMPLATE = """
metadata: {name: ignored, labels: {team: vision}}
spec:
  securityContext: {fsGroup: null}
  tolerations: [{key: gpu, operator: Exists}]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: rack, operator: Exists}]}]
  volumes: [{name: runs, nfs: {server: files, path: /runs}}, {name: key, secret: {secretName: key, defaultMode: 0440}}]
  containers:
    - name: main
      image: mine
      resources: {requests: {cpu: 64}, limits: {rdma/ib: 1}}
      volumeMounts: [{name: runs, mountPath: /data, subPath: data}]
"""


def test_a_job_with_gpus_on_several_nodes_is_pointed_to_the_template_for_rdma(rendered, tmp_path, capsys):
    (made,) = rendered("job", f"--pod-template={ROOT}/deploy/rdma-pod.yaml")
    check(made)
    assert launched(made)["resources"]["limits"].keys() >= {"rdma/ib", "nvidia.com/gpu"}
    assert {"name": "NCCL_NET", "value": "IB"} in launched(made)["env"]

    for nodes in (1, 4):
        assert main(["render", "--to", "job", f"{tmp_path}/job.yaml", "--set", f"nodes={nodes}"]) == 0
        assert ("deploy/rdma-pod.yaml" in capsys.readouterr().err) == (nodes > 1)


def test_pod_template_is_merged(rendered, tmp_path):
    (tmp_path / "pod.yaml").write_text(TEMPLATE)
    (made,) = rendered("job", f"--pod-template={tmp_path}/pod.yaml", job=JOB + "placement: {labels: {zone: a}}")
    check(made)
    assert made["spec"]["template"]["metadata"]["labels"].keys() > {"team", "app.kubernetes.io/part-of"}
    pod, container = next(pods(made)), launched(made)
    assert "fsGroup" not in pod["securityContext"]
    assert pod["volumes"][0] == {"name": "runs", "nfs": {"server": "files", "path": "/runs"}}
    assert pod["volumes"][-1]["secret"]["defaultMode"] == 0o440
    (term,) = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert [one["key"] for one in term["matchExpressions"]] == ["zone", "rack"]
    assert (container["name"], container["image"]) == ("node", "mine")
    assert container["resources"]["requests"] == {"cpu": 64, "nvidia.com/gpu": 8, "memory": "524288Mi"}
    assert [one["mountPath"] for one in container["volumeMounts"] if one["name"] == "runs"] == ["/runs", "/data"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[", "cannot read"),
        ("", "not a pod template"),
        ("tolerations: []", "not a pod template"),
        ("kind: Deployment", "not a pod template"),
        ("spec: {containers: [{}, {}]}", "initContainers"),
        ("spec: {containers: [{args: [x]}]}", "set by zrun"),
        ("spec: {containers: [{env: {A: b}}]}", "env must be a list"),
        ("spec: {volumes: [data]}", "must be mappings"),
        ("spec: {restartPolicy: Always}", "must be Never"),
    ],
)
def test_invalid_pod_template_is_refused(tmp_path, capsys, text, message):
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "pod.yaml").write_text(text)
    argv = ["render", "--to", "job", f"{tmp_path}/job.yaml", "--", f"--pod-template={tmp_path}/pod.yaml"]
    assert main(argv) == Exit.WRONG_USE
    assert message in capsys.readouterr().err


def test_the_job_file_names_the_image_and_the_cpus(rendered):
    (made,) = rendered("job", job=JOB.replace("gpus: 8", "cpus: 48") + "image: llama:2\n")
    assert (launched(made)["image"], launched(made)["resources"]["requests"]["cpu"]) == ("llama:2", 48)


def test_only_an_init_container_sees_the_admin_token_and_it_writes_the_workloads(rendered, tmp_path, monkeypatch):
    (made,) = rendered("job", "--image=i")
    (init,), training = next(pods(made))["initContainers"], launched(made)
    mounts = [{one["name"] for one in container["volumeMounts"]} for container in (init, training)]
    assert (mounts[0] - mounts[1], init["image"]) == ({"token"}, "i")
    *command, written = init["command"]
    assert {"name": "ZRUN_TOKEN_FILE", "value": written} in training["env"]
    (tmp_path / "admin").write_text("a" * 32)
    monkeypatch.setenv("ZRUN_TOKEN_FILE", str(tmp_path / "admin"))
    assert main([*(word.replace("$(JOB_UID)", "12-ab") for word in command[1:]), str(tmp_path / "own")]) == 0
    assert Workload.of(read("a" * 32, (tmp_path / "own").read_text().strip(), 0)) == Workload("llama", "12-ab")
