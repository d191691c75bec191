"""The job file's `slurm` section, from its text to sbatch's options. The real sbatch reads them in tests/clusters."""

import pytest
from tests.support.clusters.directives import directives

from zrun.core.errors import SpecError, UsageError
from zrun.render.slurm import render
from zrun.render.slurm_flags import sbatch_arguments
from zrun.render.target import RenderRequest
from zrun.spec.load import load_job
from zrun.spec.write import to_yaml


@pytest.fixture
def load(tmp_path):
    def load_section(*lines):
        (tmp_path / "train.py").touch()
        file = tmp_path / "job.yaml"
        file.write_text("name: gpt2\nrun: train.py\nslurm:\n" + "".join(f"  {line}\n" for line in lines))
        spec = load_job(file)
        file.write_text(to_yaml(spec))
        assert load_job(file) == spec
        return RenderRequest(spec, file, "zrun")

    return load_section


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("4:00:00", "0-04:00:00"),
        ("'04:00:00'", "0-04:00:00"),
        ("48:00:00", "2-00:00:00"),
        ("1-12", "1-12:00:00"),
        ("90m", "0-01:30:00"),
        ("UNLIMITED", "UNLIMITED"),
    ],
)
def test_the_time_limit_is_requested_and_does_not_end_the_training(load, text, expected):
    request = load(f"time: {text}")
    result = render(request)
    assert directives(result.text)["--time"] == expected
    assert request.spec.max_duration_s is None
    assert not any("time limit" in hint for hint in result.hints)


@pytest.mark.parametrize(
    "text",
    ["-C h100 --mail-type=END,FAIL --gres gpu:2 --hold", "[-C h100, '--mail-type=END,FAIL', --gres gpu:2, --hold]"],
)
def test_other_options_are_passed_on_and_change_the_defaults(load, text):
    request = load(f"options: {text}")
    assert sbatch_arguments(request.spec) == ["--constraint=h100", "--mail-type=END,FAIL", "--gres=gpu:2", "--hold"]
    options = directives(render(request).text)
    assert options["--constraint"] == "h100"
    assert "--exclusive" not in options


def test_container_options_do_not_reach_sbatch(load):
    request = load("options: --container-image=llama --agent-zrun=/bin/z")
    assert sbatch_arguments(request.spec) == []
    assert "--agent-zrun /bin/z" in render(request).text


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("time: 14400", "has no unit"),  # what a YAML 1.1 tool makes of 4:00:00
        ("time: 4:00", "minutes and seconds or hours and minutes"),
        ("constraint: h100", "goes in slurm.options"),
        ("options: --signal=TERM@60", "preempt.grace"),
        ("options: --sig=TERM@60", "preempt.grace"),
        ("options: [--nodes 4]", "set `nodes`"),
        ("options: -W", "--wait conflicts"),
        ("options: --no-requeue", "--no-requeue conflicts"),
        ("options: [--mail-type=END,FAIL]", "in quotes if it has a comma"),
        (r'options: ["--comment=a\nb"]', "control character"),
    ],
)
def test_a_mistake_is_found_when_the_file_is_read(load, line, message):
    with pytest.raises(SpecError) as raised:
        load(line)
    assert message in "".join(raised.value.problems)


@pytest.mark.parametrize(
    ("lines", "message"), [(["time: 4h", "options: -t 60"], "set twice"), (["time: 15m"], "no time for training")]
)
def test_a_limit_that_cannot_work_is_refused(load, lines, message):
    with pytest.raises(UsageError, match=message):
        render(load(*lines))
