"""Loading valid job files with overrides, variables and extra arguments."""

from pathlib import Path

import pytest

from zrun.core.errors import SpecError
from zrun.spec.job import Backoff, JobSpec, Rule, spec_from_dict, spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.write import starter_yaml, to_yaml

GOOD = "name: gpt2\nrun: train.py --lr 1e-4\n"
FULL = r"""
version: 1
name: llama-7b
nproc_per_node: 8
run: -m train.main --config 'configs/7b x.yaml'
workdir: /shared/llama
setup: |
  pip install -r requirements.txt
  printf 'a\tb'
env: {NCCL_DEBUG: WARN, LR: 3e-4, OCTAL: 010, NO: no, V: 1.10, QUOTED: "a: b", NULLISH: '~', YES: true}
secrets: [WANDB_API_KEY]
python: .venv/bin/python
launcher: torchrun
seed: 7
standby: {enabled: false}
resources: {gpus: 8, memory: 512GiB, shm: 64GiB, disk: 2TB}
watchdog: {on_hang: stop, patience: 45s, step: 1h, setup: auto, phases: {tokenize: 1h}, min_step: 500ms}
restart:
  policy: never
  budgets: {crash: unlimited, oom: 0}
  backoff: {node: 5s, hang: 1s..1m}
  rules: [{match: {exit_code: 2}, do: fail}, {match: {signal: SIGSEGV}, do: restart}, {match: {class: oom}, do: fail}]
checkpoint: {dir: /ckpt, every: 10m, memory_every: off, keep: {every: off}, resume: ./old}
preempt: {signals: [SIGUSR2], grace: 1-00:00:00}
max_duration: 7d
stop_grace: 0s
labels: {team: nlp, a.b: 1}
"""


def load(folder: Path, text: str, **options: object) -> JobSpec:
    file = folder / "job.yaml"
    file.write_text(text)
    return load_job(file, **{"caller_env": {}, **options})  # type: ignore[arg-type]


def test_a_minimal_file_is_all_defaults(tmp_path: Path) -> None:
    expected = JobSpec(name="gpt2", run=["train.py", "--lr", "1e-4"], workdir=str(tmp_path))
    assert load(tmp_path, GOOD) == expected


def test_a_full_file_is_understood(tmp_path: Path) -> None:
    spec = load(tmp_path, FULL)
    assert spec.run == ["-m", "train.main", "--config", "configs/7b x.yaml"]
    assert spec.env == {
        "NCCL_DEBUG": "WARN",
        "LR": "3e-4",
        "OCTAL": "010",
        "NO": "no",
        "V": "1.10",
        "QUOTED": "a: b",
        "NULLISH": "~",
        "YES": "true",
    }
    assert spec.python == "/shared/llama/.venv/bin/python"
    assert spec.setup == "pip install -r requirements.txt\nprintf 'a\\tb'\n"
    assert spec.resources.disk_bytes == 2 * 10**12
    assert (spec.watchdog.patience_s, spec.watchdog.step_s, spec.watchdog.setup_s) == (45.0, 3600.0, None)
    assert spec.watchdog.save_s == 1800.0
    assert spec.restart.budgets.crash is None
    assert spec.restart.budgets.node is None
    assert (spec.restart.budgets.oom, spec.restart.budgets.hang) == (0, 5)
    assert spec.restart.backoff == {"crash": Backoff(1, 60), "node": Backoff(5, 5), "hang": Backoff(1, 60)}
    assert spec.restart.rules == [
        Rule("fail", exit_code=2),
        Rule("restart", signal="SIGSEGV"),
        Rule("fail", fault="oom"),
    ]
    assert (spec.checkpoint.every_steps, spec.checkpoint.every_s) == (None, 600.0)
    assert spec.checkpoint.keep.every_steps is None
    assert spec.checkpoint.resume == f"{tmp_path}/old"
    assert spec.preempt.signals == ["USR2"]
    assert spec.preempt.grace_s == 86400.0
    assert spec.labels == {"team": "nlp", "a.b": "1"}


def test_a_spec_travels_as_a_dictionary_and_as_yaml_without_a_change(tmp_path: Path) -> None:
    for text in (GOOD, FULL):
        spec = load(tmp_path, text)
        assert spec_from_dict(spec_to_dict(spec)) == spec
        assert load(tmp_path, to_yaml(spec)) == spec


def test_the_written_job_names_every_default(tmp_path: Path) -> None:
    text = to_yaml(load(tmp_path, GOOD))
    for line in (
        "nodes: 1",
        "patience: auto",
        "crash: 1s..1m",
        "memory_every: auto",
        "max_duration: off",
        "node: unlimited",
    ):
        assert line in text


def test_a_value_of_a_secret_is_never_written(tmp_path: Path) -> None:
    spec = load(tmp_path, GOOD + "secrets: [KEY]\n", caller_env={"KEY": "hunter2"})
    assert "hunter2" not in to_yaml(spec)
    assert "hunter2" not in str(spec_to_dict(spec))


def test_empty_blocks_and_lists_are_their_defaults(tmp_path: Path) -> None:
    text = GOOD + "watchdog:\nenv:\nsecrets:\nrestart: {rules: , backoff: }\nplan:\n"
    assert load(tmp_path, text) == load(tmp_path, GOOD)


def test_anchors_are_supported(tmp_path: Path) -> None:
    spec = load(tmp_path, GOOD + "env: &e {A: 1}\nlabels: *e\n")
    assert spec.labels == spec.env == {"A": "1"}


def test_run_as_a_list_is_taken_word_for_word(tmp_path: Path) -> None:
    spec = load(tmp_path, "name: a\nrun: [train.py, --x, 'a && b', 010]\n")
    assert spec.run == ["train.py", "--x", "a && b", "010"]


@pytest.mark.parametrize(
    ("run", "words"),
    [
        ("t.py '$A' '~/b' 5$ \\$B x~ \"~/c\" --re=^a$", ["t.py", "$A", "~/b", "5$", "$B", "x~", "~/c", "--re=^a$"]),
        (
            "t.py \\\n    --lr 1e-4 \\\n    --name \"a \\\n  b\" 'c \\\n  d'",
            ["t.py", "--lr", "1e-4", "--name", "a   b", "c \\\n  d"],
        ),
        ("t.py --a 1\n  --b 2", ["t.py", "--a", "1", "--b", "2"]),
    ],
)
def test_a_run_line_is_split_as_a_shell_splits_it(tmp_path: Path, run: str, words: list[str]) -> None:
    spec = load(tmp_path, "name: a\nrun: |\n  " + run.replace("\n", "\n  ") + "\n")
    assert spec.run == words
    assert load(tmp_path, to_yaml(spec)).run == spec.run


def test_a_byte_order_mark_and_windows_line_ends_are_no_trouble(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_bytes(b"\xef\xbb\xbfname: a\r\nrun: train.py\r\nnodez: 1\r\n")
    with pytest.raises(SpecError) as caught:
        load_job(file)
    assert caught.value.problems[0].startswith(f"{file}:3:1: unknown field 'nodez'")


def test_overrides_are_yaml_and_the_last_one_wins(tmp_path: Path) -> None:
    spec = load(
        tmp_path,
        GOOD + "restart: {max_restarts: 5, lease: 4s}\nenv: {A: 1}\n",
        overrides=[
            "restart.max_restarts=3",
            "restart.max_restarts=4",
            "env.LR=010",
            "watchdog.phases.tokenize=1h",
            "name=other",
            "labels.a.b=x=y",
            "preempt.signals=[USR1]",
            "run=new.py --x 1",
            "seed=3",
        ],
    )
    assert (spec.restart.max_restarts, spec.restart.lease_s) == (4, 4.0)
    assert spec.env == {"A": "1", "LR": "010"}
    assert spec.watchdog.phases_s == {"tokenize": 3600.0}
    assert spec.labels == {"a.b": "x=y"}
    assert (spec.name, spec.run, spec.seed) == ("other", ["new.py", "--x", "1"], 3)
    assert spec.preempt.signals == ["USR1"]


def test_an_override_does_not_reach_through_an_anchor(tmp_path: Path) -> None:
    spec = load(tmp_path, GOOD + "env: &e {A: 1}\nlabels: *e\n", overrides=["env.A=2"])
    assert (spec.env, spec.labels) == ({"A": "2"}, {"A": "1"})


def test_an_override_corrects_an_invalid_value_in_the_file(tmp_path: Path) -> None:
    assert load(tmp_path, GOOD + "seed: x\n", overrides=["seed=3"]).seed == 3


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("foo", "--set foo: invalid override"),
        ("=3", "--set =3: invalid override"),
        ("a..b=3", "--set a..b=3: invalid override"),
        ("restart.max_restart=3", "--set restart.max_restart=3: unknown field 'restart.max_restart'"),
        ("seed=x", "--set seed=x: seed: 'x' is not a whole number"),
        ("seed=", "--set seed=: seed has no value"),
        ("seed=[1", "--set seed=[1: not YAML"),
        ("seed.x=1", "--set seed.x=1: cannot set 'x' inside '5'"),
        ("standby.cuda=true", "--set standby.cuda=true: standby.cuda: true is not supported"),
    ],
)
def test_a_wrong_override_is_reported_under_its_own_name(tmp_path: Path, override: str, message: str) -> None:
    with pytest.raises(SpecError) as caught:
        load(tmp_path, GOOD + "seed: 5\n", overrides=[override])
    assert caught.value.problems[0].startswith(message)
    assert len(caught.value.problems) == 1


def test_variables_are_copied_or_set_byte_for_byte(tmp_path: Path) -> None:
    spec = load(tmp_path, GOOD + "env: {A: file}\n", env=["A", "B=0,1", "C=", "D=x=y\n"], caller_env={"A": "a=b c\n"})
    assert spec.env == {"A": "a=b c\n", "B": "0,1", "C": "", "D": "x=y\n"}
    with pytest.raises(SpecError) as caught:
        load(tmp_path, GOOD, env=["NOPE", "RANK=1", "1X=2"])
    assert [one.splitlines()[0] for one in caught.value.problems] == [
        "-e NOPE: NOPE is not set in your environment",
        "-e RANK: RANK is set by zrun for each rank",
        "-e 1X: '1X' is not the name of a variable",
    ]


def test_arguments_and_allowed_changes_are_taken_as_they_are(tmp_path: Path) -> None:
    spec = load(tmp_path, GOOD, args=["--x", "a && b"], allow_changed=["model"])
    assert spec.run == ["train.py", "--lr", "1e-4", "--x", "a && b"]
    assert spec.allow_changed == ["model"]


@pytest.mark.parametrize(
    "line",
    [
        "standby: {cuda: true}",
    ],
)
def test_unsupported_values_are_refused_at_their_location(tmp_path: Path, line: str) -> None:
    with pytest.raises(SpecError) as caught:
        load(tmp_path, GOOD + line + "\n")
    assert len(caught.value.problems) == 1
    assert "not supported" in caught.value.problems[0]
    assert "job.yaml:3:" in caught.value.problems[0]


@pytest.mark.parametrize(
    "line",
    [
        "rng: derived",
        "rng: stream",
        "launcher: auto",
        "launcher: warm",
        "launcher: torchrun",
        "nodes: 1",
        "nodes: 1:1",
        "nodes: 3:4",
        "placement: {spares: 1, hosts: [a], exclude: [b], labels: {zone: a}, interface: eth0}",
        "restart: {fence: confirm}",
        "restart: {fence: lease}",
        "data: {on_bad_loss: off}",
        "standby: {cuda: false, enabled: false, max_memory: 8GiB}",
        "checkpoint: {memory_every: auto}",
        "checkpoint: {memory_every: off}",
        "checkpoint: {memory_every: 10 steps}",
        "checkpoint: {memory_every: 30s}",
        "checkpoint: {dir: 's3://b/x', resume: 'gs://b/y'}",
        "checkpoint: {dir: 'file:///shared/a'}",
        "notify: []",
        "plan: {}",
        "plan: {params: 27B, memory: 80GB}",
    ],
)
def test_supported_values_are_never_refused(tmp_path: Path, line: str) -> None:
    load(tmp_path, GOOD + line + "\n")


def test_the_starter_template_is_valid(tmp_path: Path) -> None:
    text = starter_yaml("my-job", "train.py")
    assert text.startswith("# yaml-language-server: $schema=")
    spec = load(tmp_path, text)
    assert (spec.name, spec.run) == ("my-job", ["train.py"])
    assert spec.checkpoint.every_auto
    run = "'my train.py' --name 'a: b' --tag '#1'"
    assert load(tmp_path, starter_yaml("a", run)).run == ["my train.py", "--name", "a: b", "--tag", "#1"]
    load(tmp_path, text.replace("\n# nproc", "\nnproc").replace("\n# env", "\nenv").replace("\n# max", "\nmax"))


@pytest.mark.parametrize(
    ("line", "do", "factor"),
    [
        ("skip", "skip", None),
        ("stop", "stop", None),
        ("off", "off", None),
        ("{factor: 3}", "skip", 3.0),
        ("{}", "skip", None),
        ("{do: stop, factor: 2.5}", "stop", 2.5),
        ("{do: stop}", "stop", None),
    ],
)
def test_bad_losses_are_off_or_have_a_rule(tmp_path: Path, line: str, do: str, factor: float | None) -> None:
    spec = load(tmp_path, GOOD + f"data: {{on_bad_loss: {line}}}\n")
    assert (spec.data.on_bad_loss, spec.data.bad_loss_factor) == (do, factor)
    assert load(tmp_path, to_yaml(spec)) == spec


@pytest.mark.parametrize(
    "line",
    ["ignore", "[skip]", "{do: off}", "{factor: 1}", "{factor: x}", "{spike: 3}", "{factor: three}", "{factor: nan}"],
)
def test_a_rule_for_bad_losses_that_says_nothing_is_refused(tmp_path: Path, line: str) -> None:
    with pytest.raises(SpecError) as caught:
        load(tmp_path, GOOD + f"data: {{on_bad_loss: {line}}}\n")
    assert len(caught.value.problems) == 1
    assert "job.yaml:3:" in caught.value.problems[0]


@pytest.mark.parametrize(
    ("name", "default"), [("setup", "30m"), ("first_step", "1800s"), ("save", "30m"), ("min_step", "2s")]
)
def test_a_limit_that_is_set_to_its_default_stays_set_and_no_other_becomes_so(tmp_path, name, default):
    file = tmp_path / "job.yaml"
    file.write_text(GOOD)
    assert load_job(file).watchdog.explicit_defaults == []
    spec = load_job(file, overrides=[f"watchdog.{name}={default}"])
    file.write_text(to_yaml(spec))
    for loaded in (spec, spec_from_dict(spec_to_dict(spec)), load_job(file)):
        assert list(filter(loaded.watchdog.is_set, ("setup", "first_step", "save", "min_step", "step"))) == [name]
