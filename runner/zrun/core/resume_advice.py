"""Words the advice on resuming a job, above all one that was started with a torchrun-style command.

zrun's hints usually suggest `zrun resume`. For such a job, that would start only one of its nodes, and outside the
scheduler that ran the command. So `for_torchrun_form` rewrites a hint to say "run the same command", and `spell_out`
can then add that command in full.
"""

import re
import shlex
from typing import Final

OBSERVED: Final = "continue it as you would without zrun, which does not resume a run that it only observed"
"""The advice after `--observe` without a Session's checkpoints, where a resume would start the script from the top."""
NO_RESUME_OPTION: Final = (
    "zrun has found no resume option, and needs none if the script finds its checkpoint itself. "
    "Otherwise see docs/reference/other-scripts.md, or add a Session."
)
TYPED: Final = "typed"
"""The key in a spec's `torchrun.options` of the command as the user gave it."""
_LONGEST_COMMAND: Final = 200
"""A longer command is not repeated unless it needs a change."""
_RESUME: Final = r"(?:run )?`?zrun resume((?: --(?:allow-changed|set) [^\s`]+| --restart-args='[^']*')*)(?: {job})?`?"
"""Matches `zrun resume` in a hint, and captures its options."""
_SAME: Final = re.compile(
    r"run the same command(?! on every node)"
    r"(?:, with (?P<added>--resume=.*?) right after `zrun`| to resume(?:, without --fresh)?)?"
)
"""Matches what `repeat_command` returns for one node. `added` has the options that the user must add."""
_PRESENT_VALUE: Final = ", now `"
"""Introduces the only part of the advice on `restart.args` that changes with each save."""
_OTHER_PLACEHOLDERS: Final = {"{dir}": "folder", "{step}": "number"}


def same_command(nodes: int) -> str:
    return f"run the same command{' on every node' if nodes > 1 else ''}"


def repeat_command(job: str | None, nodes: int, options: str = "") -> str:
    """Advise running the command again. Pass no `job` if it resumes by itself, as after a preemption or Ctrl-C."""
    suffix = f" to resume{options}" if job is None else f", with --resume={job}{options} right after `zrun`"
    return same_command(nodes) + suffix


def for_torchrun_form(hint: str, job: str, nodes: int) -> str:
    """Replace the commands that `hint` suggests for a job file."""
    hint = hint.replace("zrun launch --fresh", "--fresh")
    return re.sub(_RESUME.format(job=re.escape(job)), lambda match: repeat_command(job, nodes, match[1]), hint)


def spell_out(hint: str, typed: str) -> str:
    """Add the whole command to a hint that asks for the same one. `typed` is that command without --resume."""
    match = _SAME.search(hint)
    if match is None:
        return hint
    if len(typed) > _LONGEST_COMMAND and not match["added"]:
        return hint
    if not match["added"]:
        advice = f"{match[0]}: `{typed}`"
    else:
        # For example, `zrun train.py` becomes `zrun --resume=JOB train.py`.
        start = "zrun run" if typed.startswith("zrun run ") else "zrun"
        advice = f"run the same command with --resume: `{start} {match['added']}{typed.removeprefix(start)}`"
    return hint[: match.start()] + advice + hint[match.end() :]


def spell_restart_args(arguments: str, *, is_command: bool) -> str:
    """Return the option or the job file's field, ready to be copied."""
    prefix = "--restart-args=" if is_command else "restart.args: "
    return prefix + shlex.quote(arguments)


def _explain_placeholder(checkpoint: str) -> str:
    """`checkpoint` is the present value of {checkpoint}, or "" if that is unknown."""
    value = f"{_PRESENT_VALUE}{checkpoint}`" if checkpoint else ""
    return f"In those arguments, {{checkpoint}} stands for the newest save{value}."


def pattern_of_advice(advice: str) -> str:
    """Return a regular expression that matches this advice with any value of {checkpoint}."""
    constant_part, introduction, _ = advice.partition(_PRESENT_VALUE)
    return re.escape(constant_part + introduction) + (r"[^`]*`\." if introduction else "")


def advise_on_older_load(checkpoint: str, *, has_restart_args: bool, is_command: bool) -> str:
    """Say what makes a script load its newest save, if it has loaded an older one."""
    restart_args = "--restart-args" if is_command else "restart.args"
    if has_restart_args:
        return f"Check that {restart_args} makes the script load its newest checkpoint."
    return (
        "If a setting names that checkpoint, have the script look for its newest one, or pass {checkpoint} in "
        f"{restart_args}; see docs/reference/other-scripts.md. {_explain_placeholder(checkpoint)}"
    )


def advise_on_unused_save(
    example: str, setting: str, checkpoint: str, *, has_restart_args: bool, is_command: bool
) -> str:
    """Say what makes a script resume from its save.

    `example` is a value for `restart.args` in the form that the script's parser has shown. Without one, `setting` may
    be the name by which the script seems to resume. `checkpoint` is the present value of {checkpoint}, if known.
    """
    restart_args = "--restart-args" if is_command else "restart.args"
    if has_restart_args:
        return f"Check that {restart_args} makes the script load its checkpoint."
    if example:
        spelled = spell_restart_args(example, is_command=is_command)
        advice = f"If the script needs an option to resume, name it, as in {spelled}."
        for placeholder, meaning in _OTHER_PLACEHOLDERS.items():
            if placeholder in example:
                advice += f" {placeholder} stands for the newest save's {meaning}."
        return f"{advice} {_explain_placeholder(checkpoint)}" if "{checkpoint}" in example else advice
    if setting:
        return (
            f"The script may resume through its setting `{setting}`. If so, put what you would type for that into "
            f"{restart_args}, with any setting that names the checkpoint; see docs/reference/other-scripts.md. "
            f"{_explain_placeholder(checkpoint)}"
        )
    return NO_RESUME_OPTION
