"""A `run` value gives the script the arguments that bash would, or is rejected."""

import subprocess
import textwrap

import pytest

from zrun.core.errors import SpecError
from zrun.migrations.spec import upgrade_spec
from zrun.spec.job import keep_seeding, spec_from_dict, spec_to_dict
from zrun.spec.load import load_job


def load(folder, value):
    (folder / "job.yaml").write_text(f"name: a\nrun: {value}\n")
    return load_job(folder / "job.yaml")


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("style", ["|", ">", ">-", ""])
@pytest.mark.parametrize(
    "command",
    [
        "t.py --lr 1e-4\n# --lr 1e-2",
        "t.py \\\n--lr 1e-4 \\\n--bs 8",
        "t.py \\\n  fit\\\n  --bs 8",
        "t.py --lr 1 # don't use $LR > 1",
        r"""t.py a#b '#c' \#d e\ f "g\$h\n\"" '' '>x'""",
    ],
)
def test_arguments_match_bash(tmp_path, command, style, newline):
    printed = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {command}"], text=True)
    value = f"{style}\n{textwrap.indent(command, '  ')}".replace("\n", newline)
    assert load(tmp_path, value).run == printed.split("\0")[:-1]


@pytest.mark.parametrize("style", ["|", ">"])
@pytest.mark.parametrize("end", ["", " \\", " \\ "])
def test_a_commented_line_does_not_hide_the_lines_after_it(tmp_path, style, end):
    value = f"{style}\n  t.py{end}\n  # --lr 1{end}\n  --bs 8{end}\n  model.width=4"
    assert load(tmp_path, value).run == ["t.py", "--bs", "8", "model.width=4"]


@pytest.mark.parametrize(
    "rest", [" >log.txt", " |tee x", " 2>err", " 3>log.txt", " a&", "\n  python e.py", "\n  echo ok"]
)
def test_shell_syntax_is_rejected_and_quoted_in_the_error(tmp_path, rest):
    with pytest.raises(SpecError) as raised:
        load(tmp_path, f"|\n  t.py --fast{rest}")
    assert rest.split()[0] in raised.value.problems[0].splitlines()[0]


def test_operator_characters_inside_a_value_are_data(tmp_path):
    words = ["t.py", "--layers=q|k", "len>5", "<eos>", "x?a=1&b=2"]
    assert load(tmp_path, " ".join(words)).run == words


def test_a_seed_is_explicit_if_written_or_stored_by_the_first_release(tmp_path):
    assert load(tmp_path, "t.py\nseed: 0").seed_explicit
    stored = spec_to_dict(load(tmp_path, "t.py"))
    assert not spec_from_dict(stored).seed_explicit
    assert not keep_seeding(load(tmp_path, "t.py"), stored).seed_explicit
    del stored["seed_explicit"], stored["release"]
    stored = upgrade_spec(stored)
    assert keep_seeding(load(tmp_path, "t.py"), stored).seed_explicit
    assert spec_from_dict(stored).seed_explicit
