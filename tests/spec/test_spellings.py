"""A spelling with one meaning gives the same job as the canonical one; an ambiguous one names the cause."""

import subprocess

import pytest

from zrun.core.errors import SpecError
from zrun.core.ids import JOB_ID, new_job_id
from zrun.spec.fields import JOB
from zrun.spec.load import load_job
from zrun.spec.write import dump_yaml, to_yaml

SHELL = {"HOME": "/home/me", "ARGS": " -a  b ", "EMPTY": "", "N": "4", "KEY": "private", "ODD": "$N;'x"}


@pytest.fixture
def load(tmp_path):
    def load(text, head="name: a\nrun: t.py\n", encoding="utf-8", **options):
        (tmp_path / "job.yaml").write_text(f"{head}{text}\n", encoding)
        return load_job(tmp_path / "job.yaml", caller_env=SHELL, **options)

    return load


@pytest.mark.parametrize(
    ("field", "canonical", "spellings"),
    [
        ("seed", "1000", ["'1000'", "1_000", "1,000", "1 000", "1e3", "1k", "+1000", "1000.0"]),
        ("max_duration", "5400s", ["90min", "1h 30m", "1.5 Hours", "1 hour and 30 minutes", "1H30M", "' 90m '"]),
        ("max_duration", "off", ["Off", "none", "null", "false"]),
        ("resources.memory", "8589934592B", ["8G", "8g", "8Gi", "8 gib", "8192M"]),
        ("resources.memory", "8200000000B", ["8.2 GB", "8.2gb"]),
        ("checkpoint.every", "1000 steps", ["1000", "1k", "1k steps", "1,000 Steps", "1e3 iters"]),
        ("checkpoint.keep", "{last: 5}", ["5"]),
        ("checkpoint.resume", "auto", ["latest", "True", "yes"]),
        ("checkpoint.resume", "never", ["no", "None"]),
        ("checkpoint.dir", "/home/me/ckpt", ["~/ckpt", "$HOME/ckpt", '"${HOME}/${UNSET:-ckpt}"']),
        (
            "watchdog",
            "{enabled: false}",
            ["off", "\n\xa0\xa0enabled:\xa0\uff4e\uff4f", "{Enabled: No}", "{enabled: 'False'}", "{enabled: 0}"],
        ),
        ("restart.policy", "on-failure", ["on_failure", "OnFailure"]),
        ("restart.backoff", "{hang: 2s..9s}", ["{Hang: 2s-9s}", "{hang: 2 sec to 9 sec}"]),
        ("nodes", "'2:4'", ["2-4", "2..4", "2:$N"]),
        ("nproc_per_node", "gpu", ["GPU"]),
        ("preempt.signals", "[TERM]", ["sigterm", "15"]),
        ("placement.exclude", "[a, b]", ["a,b", "a, b"]),
        ("env", "{A: /d, B: /d/x}", ["[A=/d, B=$A/x]", "{B: $A/x, A: /d}"]),
        ("plan.params", "7000000000", ["7b", "7e9", "7 B"]),
    ],
)
def test_spellings_of_a_value(load, field, canonical, spellings):
    expected = load("", overrides=[f"{field}={canonical}"])
    for text in spellings:
        assert load(f"{field}: {text}") == expected, text


def test_every_field_accepts_another_spelling_of_its_name_and_a_quoted_value(load):
    def respell(value):
        if isinstance(value, dict):
            return {name.replace("_", "-").title(): respell(one) for name, one in value.items()}
        return str(value) if isinstance(value, int) else value

    job = load("")
    assert load(dump_yaml(respell(JOB.show(job))), head="", encoding="utf-8-sig") == job


def test_overrides_meet_the_file_in_any_spelling(load):
    job = load("nproc-per-node: 2\ncheckpoint.keep: 5", overrides=["nprocPerNode=3", "checkpoint.keep.every=7"])
    assert (job.nproc_per_node, job.checkpoint.keep.last, job.checkpoint.keep.every_steps) == (3, 5, 7)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("seed: 1.000", "decimal point"),
        ("seed:\nnodes: 1", "job.yaml:3:1: seed has no value"),
        ("restart.args: --lr\xa01", "NO-BREAK SPACE"),
        ("restart.args: \u2014lr 1", "EM DASH"),
        ("seed: 1,5", "not a whole number"),
        ("max_duration: 1,5h", "comma is ambiguous"),
        ("checkpoint.every: 1M", "minutes, months or million"),
        ("checkpoint.keep.every: 1 epoch", "length of an epoch"),
        ("plan.inter: 400gb/s", "bits or in bytes"),
        ("restart.budgets.crash: null", "has no value"),
        ("stop_grace: 1s\nstop-grace: 2s", "appears twice"),
        ("logs.max_size: 1G\nlogs: {max_size: 2G}", "appears twice"),
        ("restart.args: --x $UNSET", "UNSET is not set"),
        ("restart.args: --x $RANK", "zrun sets it"),
        ("restart.args: --x $KEY\nsecrets: KEY", "it is a secret"),
        pytest.param("restart.args: " + "x" * 140_000, "128 KiB", id="long argument"),
        pytest.param(
            "env: {V0: x," + ",".join(f"V{n + 1}: $V{n}$V{n}" for n in range(40)) + "}", "128 KiB", id="doubling"
        ),
    ],
)
def test_a_rejection_names_the_cause(load, line, cause):
    with pytest.raises(SpecError) as raised:
        load(line)
    assert cause in raised.value.problems[0]


def test_variables_in_run_expand_as_in_bash_and_only_once(load):
    command = r"""t.py $ARGS x${ARGS}y "$ARGS" $EMPTY "$EMPTY" '$N' \$N "\$N" ${NO:-7} ~/d --o=~/d $ODD a$"""
    printed = subprocess.check_output(["/bin/bash", "--norc", "-c", f"printf '%s\\0' {command}"], text=True, env=SHELL)
    job = load(f"run: |\n  {command}\nsecrets: KEY\nenv: {{A: $ODD, B: '$N', C: $KEY}}", head="name: a\n")
    assert job.run == printed.split("\0")[:-1]
    assert job.env == {"A": "$N;'x", "B": "$N", "C": "$KEY"}
    assert load(to_yaml(job), head="") == job


def test_quoted_env_values_expand_only_the_jobs_own_variables(load):
    notices = []
    job = load('env: {OUT: /data, LOG: "${OUT}/log", TEXT: "$HOME", CACHE: $HOME/c}', notify=notices.append)
    assert job.env == {"OUT": "/data", "LOG": "/data/log", "TEXT": "$HOME", "CACHE": "/home/me/c"}
    assert [notice.split()[0] for notice in notices] == ["env.TEXT", "env.CACHE"]


def test_a_default_does_not_replace_a_variable_that_differs_by_rank(load):
    assert load("env:\n  OUT: r${RANK:-0}").env == {"OUT": "r${RANK:-0}"}
    with pytest.raises(SpecError):
        load("run: t.py ${RANK:-0}", head="name: a\n")


def test_the_command_line_wins_over_env_which_wins_over_the_shell(load):
    text = "name: a\nrun: t.py $N\nenv: {N: 5}"
    assert load(text, head="").run[1] == "5"
    assert load(text, head="", env=["N=6"]).run[1] == "6"


def test_a_setup_list_shares_one_shell_and_stops_at_the_first_failure(load):
    setup = load("setup: ['X=1 # note', 'echo $X', 'false && true', 'echo late']").setup
    done = subprocess.run(["bash", "-c", setup], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "1\n")


@pytest.mark.parametrize("name", ["gpt2_small", "GPT2", "llama-3.1-8b"])
def test_a_name_is_kept_and_gives_a_valid_job_id(load, name):
    assert load(f"name: {name}\nrun: t.py", head="").name == name
    assert JOB_ID.fullmatch(new_job_id(name))
