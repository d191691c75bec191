"""Compares the tensors in the files that two runs of a drill have saved. They are a training's real result.

A *drill* runs a job without and with faults, to test its resume. If the results differ, a second run without faults,
the *control*, shows which files vary anyway.
"""

from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.drill import copies
from zrun.drill.compare import FILES, Check, Difference
from zrun.drill.runs import RunResult
from zrun.drill.tensor_digests import digest_tensors
from zrun.formats.script_saves import history
from zrun.formats.script_saves.file_types import Kind

_NONE_SAVED: Final = "the runs left no file of tensors in common"


class SavedFiles:
    """What one run has left behind. `aside` is the folder to which the drill has moved that.

    `tensors` has the digest of each tensor in each file, and `steps` the step at which a file was last saved. Both go
    by the path under which the script has written the file.
    """

    def __init__(self, result: RunResult, aside: Path) -> None:
        files = (path for path in copies.tree(aside) if reads.is_file(path) and not reads.is_link(path))
        # The script's /project/out/model.pt is now at ASIDE/project/out/model.pt.
        digests = {"/" / path.relative_to(aside): digest_tensors(path) for path in files}
        self.tensors = {path: tensors for path, tensors in digests.items() if tensors}

        # The ledger is zrun's log of the script's saves. Replaying it gives each file's kind and latest save.
        saved_files = history.existing_saved_files(result.ledger())
        self.steps = {path: file.save.step for path, file in saved_files.items() if file.save is not None}
        checkpoints = {path for path, file in saved_files.items() if file.kind is Kind.STATE}
        self.unread = {path for path in checkpoints if digests.get(path) is None}
        """Checkpoints of another format, and those that the drill could not keep."""
        self.ended_early = result.ended_early
        self.last_step = result.run_trace.last_step


def compare_files(first: SavedFiles, second: SavedFiles, control: SavedFiles | None = None) -> Check:
    """Compare the files that both runs wrote last in the same step, except those that differ in a `control` run too."""
    check = Check(why_not=_NONE_SAVED)
    # What cannot be compared is no difference, but the result lists it. `^` gives the files that only one run has.
    uncompared_paths = first.unread | second.unread | (first.tensors.keys() ^ second.tensors.keys())
    for path in sorted(first.tensors.keys() & second.tensors.keys()):
        steps = {run.steps[path] for run in (first, second) if path in run.steps}
        # Runs that were stopped may have got to different steps.
        are_steps_known = path in first.steps and path in second.steps
        may_differ_in_step = (first.ended_early or second.ended_early) and not are_steps_known
        first_digests = first.tensors[path]
        second_digests = second.tensors[path]
        varies_anyway = control is not None and control.tensors.get(path) != first_digests
        shares_no_tensor = first_digests.keys().isdisjoint(second_digests)
        if len(steps) > 1 or may_differ_in_step or varies_anyway or shares_no_tensor:
            uncompared_paths.add(path)
            continue

        check.compared_count += 1
        if first_digests.keys() != second_digests.keys():
            check.left_out.append(f"the tensors that only one {_shorten(path)} has")
        differing_names = [
            name for name in first_digests if name in second_digests and second_digests[name] != first_digests[name]
        ]
        if differing_names:
            # The only array of a .npy file has no name.
            name = f"{_shorten(path)} ({format_list(differing_names, 3)})" if differing_names[0] else _shorten(path)
            step = min(steps, default=first.last_step)
            check.differences.append(
                Difference(
                    FILES,
                    name,
                    step,
                    rank=0,
                    attempt=0,
                    undisturbed=first_digests[differing_names[0]],
                    disturbed=second_digests[differing_names[0]],
                )
            )

    check.left_out += sorted(map(_shorten, uncompared_paths))
    return check


def _shorten(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)
