"""The verdict names the cause in a sentence, and advises only what the cause, the phase and the measurements support."""

import string
from dataclasses import replace
from functools import partial

import pytest
from msgspec import structs
from tests.decisions.playbook import (
    After,
    Playbook,
    committed,
    ended,
    fails,
    goes_on,
    heard,
    killed,
    raised,
    running,
    spec_of,
    submitted,
    suspects,
    verified,
)

from zrun.cli.output.verdict import format_verdict
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.growth import Growth, Resource, Role
from zrun.decisions.advice.table import TABLE, advise
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Restart

GIB = 1 << 30
SITE = "/venv/lib/python3.11/site-packages"
NO_RESTARTS = spec_of(restart=Restart(max_restarts=0))
GROWTH = Growth(Resource.HOST_MEMORY, "a", (1,), Role.RANK, 77, 4e7, 30.0, 0, GIB, "its cgroup", exhausted=True)


def verdict_of(play):
    """Return the first line without the job's name, the advice, and the whole text."""
    lines = format_verdict(decode_status(verdict_view(play.job)), "/run")
    return lines[0].partition(" FAILED: ")[2], play.job.incidents[-1].hint, "\n".join(lines)


def once(*failures):
    return verdict_of(fails(running(NO_RESTARTS), 1, *failures).given(After(5)))


def until_failed(*failures, play=None):
    play = play or running()
    while not play.job.has_ended:
        attempt = play.job.attempt
        play.given(ended("a", attempt, *failures), heard("a", "failed", attempt), After(4), heard("a", "idle", attempt))
        goes_on(play.given(After(100)), attempt + 1)
    return verdict_of(play)


def test_nan_weights_are_named_in_the_place_of_the_line():
    _, advice, text = until_failed(raised(1, "RuntimeError", has_nan_weights=True))
    assert advice.startswith("look for the earlier step that has made the weights NaN")
    assert "the weights of rank 1 were already NaN" in text


def oom_kill(**more):
    return replace(killed(1, **more), kind=FailureKind.OOM, code="oom")


def trace(*frames):
    lines = [f'  File "{file}", line 10, in {function}\n    call()\n' for file, function in frames]
    return f"Traceback (most recent call last):\n{''.join(lines)}KeyError: 'x'\n"


@pytest.mark.parametrize(
    ("failure", "sentence", "advised", "not_advised"),
    [
        (oom_kill(phase="eval", growth=replace(GROWTH, across_steps=False)), " in an evaluation; ", "logits", "step"),
        (oom_kill(phase="eval", growth=GROWTH), " in an evaluation; ", "from every step", "logits"),
        (oom_kill(phase="eval"), " in an evaluation", "fewer predictions", "step"),
        (oom_kill(phase="save"), " in a save", "make the save need less", "batches"),
        (oom_kill(phase="setup", step=None), " before the first step", "load less", "batches"),
        (oom_kill(step=1), "", "smaller batches", "workers"),
        (oom_kill(), "", "at step 61 and not in the steps before", "batches"),
        (oom_kill(peak_rss_bytes=GIB, measurements={"workers_bytes": 3 * GIB}), "", "which held 3.0 GiB", "batches"),
    ],
)
def test_host_memory_is_advised_by_phase(failure, sentence, advised, not_advised):
    first, advice, _ = once(failure)
    assert first.startswith(f"rank 1 ran out of memory{sentence}")
    assert advised in advice
    assert not_advised not in advice


def gpu_oom(requested, free, allocated, cached, *, middle="", steps=None, **more):
    """The message has the form of torch 2.16's, for a GPU of 80 GiB. `steps` are in GiB too."""
    message = (
        f"CUDA out of memory. Tried to allocate {requested:.2f} GiB. GPU 0 has a total capacity of 80.00 GiB of which "
        f"{free:.2f} GiB is free. {middle}Of the allocated memory {allocated:.2f} GiB is allocated by PyTorch, and "
        f"{cached:.2f} GiB is reserved by PyTorch but unallocated. If reserved but unallocated memory is large try "
        "setting PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True to avoid fragmentation."
    )
    if steps:
        names = ("early_resting", "early_peak", "resting", "peak")
        more["measurements"] = {"gpu_steps": {name: size * GIB for name, size in zip(names, steps, strict=True)}}
    return replace(raised(1, "torch.OutOfMemoryError", message=message, **more), kind=FailureKind.OOM)


FULL = "use less GPU memory (a smaller micro-batch"
OWN_USE = "Including non-PyTorch memory, this process has {} GiB memory in use. "


@pytest.mark.parametrize(
    ("failure", "advised"),
    [
        (gpu_oom(2, 0.5, 78, 0.5), FULL),
        (gpu_oom(0.02, 0.01, 78, 1), FULL),
        (gpu_oom(4, 1, 66, 12), "set PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True"),
        (gpu_oom(4, 1, 66, 12, measurements={"expandable_segments": True}), FULL),
        (gpu_oom(30, 1, 66, 12), FULL),
        (gpu_oom(2, 1, 38, 1), "another process seems to hold 38.0 GiB"),
        (gpu_oom(2, 1, 38, 1, middle=OWN_USE.format(40)), "another process seems to hold 39.0 GiB"),
        (gpu_oom(2, 1, 38, 1, middle=OWN_USE.format(79)), FULL),
        (gpu_oom(2, 0.5, 78, 0.5, middle="Process 4242 has 79.50 GiB memory in use. "), FULL),
        (gpu_oom(2, 39, 39, 0.5, middle="40.00 GiB allowed; "), "raise its memory fraction"),
        (gpu_oom(2, 0.5, 78, 0.5, steps=(20, 50, 20, 55)), "no earlier step needed more than 55.0 GiB"),
        (gpu_oom(2, 0.5, 78, 0.5, steps=(20, 50, 48, 78)), "has grown by 28.0 GiB: look for tensors kept"),
        (gpu_oom(2, 1, 48, 1, steps=(20, 50, 20, 50)), "another process"),
        (gpu_oom(9, 1, 77, 1, steps=(20, 50, 20, 50), phase="eval"), "torch.no_grad()"),
        (gpu_oom(9, 1, 77, 1, phase="eval", traceback=trace((f"{SITE}/transformers/trainer.py", "f"))), "eval_accum"),
        (gpu_oom(9, 1, 77, 1, phase="save"), "make the save need less"),
    ],
)
def test_gpu_memory_is_advised_by_torchs_figures(failure, advised):
    first, advice, text = once(failure)
    assert first.startswith("rank 1 ran out of GPU memory")
    assert advised in advice
    assert text.count("on a GPU of 80.0 GiB") == 1


def test_a_retry_that_fails_in_its_first_step_is_compared_with_the_steps_of_the_attempt_before():
    play = goes_on(fails(running(), 1, gpu_oom(2, 0.5, 78, 0.5, steps=(20, 50, 20, 55))).given(After(5)), 2, 60)
    assert "an unusually large batch" in until_failed(gpu_oom(2, 0.5, 78, 0.5), play=play)[1]


def test_a_small_shared_memory_is_not_called_a_full_disk():
    message = "unable to allocate shared memory(shm) for file </torch_7_1_0>: No space left on device (28)"
    failure = raised(1, "RuntimeError", message=message, measurements={"shm_bytes": 64 << 20})
    first, advice, text = once(replace(failure, traceback="Caught RuntimeError in DataLoader worker process 0."))
    assert first == f"rank 1 ran out of shared memory: RuntimeError: {message}"
    assert "the size of /dev/shm is 64.0 MiB" in text
    assert ("--shm-size" in advice, "num_workers" in advice, "disk" in text) == (True, True, False)
    assert "num_workers" not in once(failure)[1], "NCCL needs it too"


@pytest.mark.parametrize(
    ("message", "full_disks", "advised"),
    [
        ("[Errno 28] No space left on device", ["/data (0 bytes free of 9)"], "free some disk space"),
        ("[Errno 28] No space left on device", ["/data (no inodes free of 9)"], "delete files"),
        ("[Errno 27] File too large", [], "ulimit -f"),
    ],
)
def test_a_failed_write_is_advised_by_what_has_run_out(message, full_disks, advised):
    assert advised in once(raised(1, "OSError", message=message, full_disks=full_disks))[1]


def timed_out(milliseconds=8000, libraries=()):
    message = f"[gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting {milliseconds}ms for recv operation"
    measurements = {"timeout_s": 8.0, "timeout_libraries": list(libraries)}
    return raised(1, "RuntimeError", message=message, collective="barrier #2", measurements=measurements)


def absent(**measurements):
    known = {"where": "train.py:15", "phase": "setup", "message": f"ended by zrun: rank 1: {timed_out().message}"}
    return Failure(0, "a", FailureKind.ENDED_BY_US, 2.0, **known, measurements=measurements)


@pytest.mark.parametrize(
    ("waiter", "setting"),
    [
        (timed_out(), "of 8 s (the timeout of init_process_group or new_group)"),
        (timed_out(libraries=["accelerate", "transformers"]), "of 8 s (Trainer's ddp_timeout)"),
        (timed_out(3000, ["transformers"]), "of 3 s (the timeout of the call or the group that waited)"),
    ],
)
def test_the_scripts_own_timeout_is_named_and_no_setting_of_zrun(waiter, setting):
    first, advice, text = until_failed(waiter, absent(working=True))
    assert first.startswith("rank 0 was still working when the script's collective timeout of ")
    assert advice.startswith(f"raise the script's own collective timeout {setting}")
    assert ("watchdog" in text, "hang" in text) == (False, False)


def test_an_idle_rank_at_the_scripts_timeout_is_a_hang():
    first, advice, _ = until_failed(timed_out(), absent())
    assert first == "rank 0 kept the others waiting until the script's collective timeout of 8 s"
    assert advice.startswith("fix the hang at train.py:15; if it is only a long pause, raise the script's own")


@pytest.mark.parametrize(
    ("measurements", "setting"), [({}, "raise watchdog.collective"), ({"timeout_s": 600.0}, "init_process_group")]
)
def test_a_wait_that_zrun_ends_names_the_limit_that_has_ended_it(measurements, setting):
    play = running()
    while not play.job.has_ended:
        attempt = play.job.attempt
        play.given(structs.replace(suspects(attempt, 0), timed_out=True, timeout_s=600.0), After(4))
        goes_on(fails(play, attempt, absent(**measurements)).given(After(100)), attempt + 1)
    advice = verdict_of(play)[1]
    assert setting in advice
    assert "patience" not in advice


def test_a_line_that_has_worked_is_not_simply_called_wrong():
    failure = raised(1, "FileExistsError", step=None, phase="setup")
    play = goes_on(fails(running().given(verified(1, 60)), 1, killed(1), step=60).given(After(5)), 2)
    assert until_failed(failure, play=play)[1].startswith("an earlier attempt got further")
    play = Playbook()
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1))
    assert until_failed(failure, play=play)[1] == "fix the error at train.py:10"


def test_an_error_after_the_last_step_is_called_wrong_although_the_restart_meets_it_before_any_step():
    play = running().given(verified(1, 60))
    fails(play, 1, raised(1, "KeyError", step=60), step=60).given(After(5), heard("a", "running", 2))
    fails(play, 2, raised(1, "KeyError", step=None, phase="setup"))
    assert until_failed(play=play.given(After(100)))[1] == "fix the error at train.py:10"


@pytest.mark.parametrize("failure", [killed(1), raised(1, "RuntimeError"), gpu_oom(2, 0.5, 78, 0.5, phase="upload")])
def test_without_evidence_there_is_no_advice(failure):
    assert once(failure)[1] == ""


def test_an_error_in_a_library_names_its_function_and_not_the_stub_that_calls_it():
    frames = [("/venv/bin/tool", "<module>"), (f"{SITE}/tool/config.py", "validate"), (f"{SITE}/torch/cuda.py", "f")]
    _, advice, text = until_failed(raised(1, where="/venv/bin/tool:10", traceback=trace(*frames)))
    assert advice == "fix the error"
    assert text.count("inside tool.config.validate") == 1


def test_two_ranks_at_one_line_are_told_apart_by_their_functions():
    calls = {0: "lightning.fabric.utilities.distributed._sync_ddp", 1: "lightning.pytorch.core.module.backward"}
    lines = dict.fromkeys(calls, "train.py:32")
    stall = structs.replace(suspects(1, provable=True), kind="mismatched", sides=[0, 1], side_lines=lines, calls=calls)
    first, advice, text = verdict_of(fails(running(NO_RESTARTS).given(stall, After(4)), 1).given(After(5)))
    assert first == "ranks 0-1 are in collectives that do not match at train.py:32"
    assert f"rank 0 at train.py:32, inside {calls[0]}; rank 1 at train.py:32, inside {calls[1]}" in text
    assert "#17" not in first
    assert "the same collectives" in advice


def test_a_rank_is_not_placed_in_the_collective_in_which_others_waited_for_it():
    play = running(NO_RESTARTS).given(structs.replace(suspects(1), collective="all_gather #170"))
    assert verdict_view(fails(play, 1, oom_kill()).given(After(5)).job)["incidents"][0]["collective"] is None


def test_the_verdict_says_each_fact_once_and_has_no_ids():
    failure = raised(1, batch="b-7f3a9c21", phase="eval", traceback=trace(("/data/train.py", "evaluate")))
    echo = raised(0, "RuntimeError", at=2.0, message="Connection closed by peer")
    first, _, text = until_failed(failure, echo)
    assert first == "in an evaluation, rank 1 raised ValueError: bad sample"
    facts = ("ValueError", "rank 1", "rank 0", "step 61", "train.py:10 in", "same failure")
    assert [text.count(fact) for fact in facts] == [1] * len(facts)
    assert ("7f3a9c21" in text, "incident " in text, "incidents " in text) == (False, False, False)


def test_an_earlier_fault_is_named_only_if_it_differs_in_more_than_its_numbers():
    for earlier, is_named in (("bad sample 3", False), ("another error", True)):
        play = goes_on(fails(running(), 1, raised(1, message=earlier)).given(After(5)), 2)
        assert (earlier in until_failed(raised(1, message="bad sample 7"), play=play)[2]) is is_named


@pytest.mark.parametrize(
    ("counts", "reason"),
    [({"visible_gpus": 1, "local_ranks": 2}, "runs 2 ranks, but it sees only 1 GPU"), ({"visible_gpus": 4}, "4 GPUs")],
)
def test_a_missing_gpu_is_explained_by_the_counts(counts, reason):
    message = "CUDA error: invalid device ordinal"
    _, advice, text = until_failed(raised(1, message=message, phase="setup", step=None, measurements=counts))
    assert reason in text
    assert "kernel" not in text
    assert "one rank per GPU" in advice


def test_every_field_of_the_table_is_one_that_the_evidence_supplies():
    texts = [row.text for rows in TABLE.values() for row in rows]
    used = {name for text in texts for _, name, _, _ in string.Formatter().parse(text) if name}
    assert used == {
        *["at", "suspects", "grown", "usual", "others", "allowed", "option", "step", "workers", "timeout", "setting"],
        *["own_place", "switch", "job", "arguments"],
    }


CALLER = '  File "/project/train.py", line 10, in main\n    call()\n'


@pytest.mark.parametrize(
    ("failure", "has_raised"),
    [
        (raised(1, traceback=CALLER), True),
        (raised(1, traceback=f'{CALLER}  File "/usr/lib/python3.11/pathlib.py", line 3, in open\n'), True),
        (raised(1, "SyntaxError", traceback='  File "/project/train.py", line 10\n    x =\n'), True),
        (raised(1, traceback=f'{CALLER}  File "/env/site-packages/torch/c10d.py", line 3, in init\n'), False),
        (raised(1, traceback=CALLER, where="train.py:14", noticed="was still handling ValueError"), False),
        (raised(1, "RuntimeError", traceback=CALLER, code="device-error"), False),
        (killed(1, signal="SIGSEGV", where="train.py:10"), False),
    ],
)
def test_the_advice_names_a_line_only_if_that_line_has_raised(failure, has_raised):
    job = fails(running(), 1, failure).job
    expected = "fix the error at train.py:10" if has_raised else "fix the error"
    assert advise(job, job.incidents[0], recurs=True) == expected


def own_error(switch="disable_hooks=state", **more):
    frames = [("/project/train.py", "main"), (f"{SITE}/transformers/trainer.py", "train")]
    frames += [(f"{SITE}/zrun/state/saves/saving.py", name) for name in ("save", "_request", "_plan", "_choose")]
    facts = {"where": "zrun.state.saves.saving:10", "switch": switch}
    return raised(1, "KeyError", **{"message": "'x'", "traceback": trace(*frames), "own_error": facts} | more)


def test_an_error_of_zruns_is_called_so_with_its_frames_and_its_switch():
    sentence, advice, text = until_failed(own_error())
    assert sentence == "rank 1 had an error in zrun's own code: KeyError: 'x'"
    assert advice.endswith("(zrun.state.saves.saving:10), and turn that part off with `--set disable_hooks=state`")
    assert "train.py:10 in main" in text
    assert " zrun/state/saves/saving.py:10 in _choose" in text


def test_the_switch_keeps_the_hooks_that_are_off_already():
    play = running(spec_of(disable_hooks=["wandb"]))
    assert "`--set disable_hooks=state,wandb`" in until_failed(own_error(), play=play)[1]


def test_a_part_without_a_switch_may_have_got_a_wrong_value():
    assert "unless the script has given it a wrong value" in once(own_error(switch=None))[1]


@pytest.mark.parametrize(
    "message",
    ["DefaultCPUAllocator: can't allocate memory", "No space left on device", "Connection closed by peer [10.0.0.2]"],
)
def test_memory_storage_and_peers_are_not_zruns_errors_even_in_its_frames(message):
    sentence, advice, _ = once(replace(own_error(message=message), exception="RuntimeError"))
    assert "zrun's" not in sentence + advice


def advice_after(first_end, failure, *, saves=True):
    play = running().given(verified(1, 60), *[committed(1, 50)] * saves)
    fails(play, 1, first_end, step=60).given(After(100), heard("a", "running", 2))
    job = fails(play, 2, failure).given(After(5)).job
    return advise(job, job.incidents[-1], recurs=False)


@pytest.mark.parametrize("place", [{"phase": "setup", "step": None}, {"phase": "first_step", "step": 51}])
@pytest.mark.parametrize(("run_out", "cure"), [(partial(gpu_oom, 2, 0.5, 78, 0.5), "map_location"), (oom_kill, "mmap")])
def test_a_resume_that_alone_runs_out_of_memory_is_sent_to_its_load(run_out, cure, place):
    advice = advice_after(killed(1), run_out(**place))
    assert advice.startswith("an earlier attempt fitted")
    assert cure in advice

    assert "fitted" not in advice_after(killed(1), run_out(**place), saves=False), "there is nothing to load"
    assert "fitted" not in advice_after(run_out(), run_out(**place)), "the first attempt ran out too"
    assert "fitted" not in advice_after(killed(1), run_out(step=70)), "the resume has trained"
