"""The stored job of every release loads with the values that 0.10.0 gives it, whatever today's defaults are."""

import json
import lzma
from pathlib import Path

import pytest

from zrun.coordinator.embedded import read_spec
from zrun.coordinator.jobs.timing import TimingStore
from zrun.core.run_dir import RunFolder
from zrun.migrations.job_yaml import read_job_text
from zrun.migrations.spec import RETIRED_HOOKS, upgrade_spec
from zrun.spec.job import spec_from_dict, spec_to_dict
from zrun.spec.load import load_job

SPECS = json.loads(lzma.decompress((Path(__file__).parent / "0.10.0/specs.json.xz").read_bytes()))


def flatten(fields, prefix=""):
    flat = {}
    for name, value in fields.items():
        flat |= flatten(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return flat


def check_values(spec, case):
    loaded = case["loaded"]
    expected = flatten(loaded) | {
        "disable_hooks": [name for name in loaded["disable_hooks"] if name not in RETIRED_HOOKS]
    }
    found = flatten(json.loads(json.dumps(spec_to_dict(spec))))
    assert {name: found[name] for name in expected} == expected


@pytest.fixture
def run(tmp_path):
    return RunFolder(tmp_path)


def test_a_stored_job_keeps_its_values(run):
    for case in SPECS.values():
        run.spec_json.write_text(json.dumps(case["stored"]))
        check_values(read_spec(run)[0], case)


def test_converting_changes_no_input_and_can_be_repeated():
    for case in SPECS.values():
        before = json.dumps(case["stored"])
        upgraded = upgrade_spec(case["stored"])
        assert json.dumps(case["stored"]) == before
        assert upgrade_spec(upgraded) == upgraded


def test_learned_timings_are_kept_for_the_same_job_alone(run):
    timings = {"step_s": 2.0, "warm_s": 0.0, "phases_s": {}, "pauses_s": []}
    for name, case in SPECS.items():
        if name.startswith("disable_hooks"):
            continue  # without the retired names it is another job, which learns its timings again
        (run.root / "learned.json").write_text(json.dumps({"of": case["timings_of"], **timings}))
        fields = upgrade_spec(case["stored"])
        assert TimingStore(run, None, spec_from_dict(fields)).learned_timings.step_s == 2.0, name
        assert TimingStore(run, None, spec_from_dict(fields | {"run": ["other.py"]})).learned_timings is None


@pytest.mark.parametrize("name", [name for name, case in SPECS.items() if "job_yaml" in case])
def test_the_job_file_of_a_run_loads(run, name):
    run.job_yaml.write_text(SPECS[name]["job_yaml"])
    run.spec_json.write_text(json.dumps(SPECS[name]["stored"]))
    check_values(load_job(run.job_yaml, text=read_job_text(run.job_yaml), caller_env={}), SPECS[name])
