"""Compares what zrun says of a job with the script's own records, and with a run under the bare launcher."""

import re

from tests.gpu.trials import ENDED, NAMED
from tests.stories.checker import COMPLAINT

SHARED_GPU = "has less free memory than before the previous attempt"
"""A true warning, since other jobs start meanwhile."""
_UNUSED_SETTING = "has no effect on this script"
"""Only --gpu-set causes it."""
DISCARDED = "a snapshot was discarded"
_ERROR = re.compile(r"\w(Error|Exception)\b.*: |NCCL WARN")


def stalled_at(logs):
    """When the fault came. A loader's worker reads ahead, so its deadlock counts from the last step that was fed."""
    times = [record["time"] for record in logs.records("fault")] + logs.noted("fault_at")
    if not times:
        return None
    if logs.noted("variables")[0].get("TEST_FAULT") == "loader":
        return max(record["time"] for record in logs.records("step", attempt=1))
    return times[0]


def seconds_until(logs, texts):
    """The time from the fault until the console showed one of these texts, or None."""
    began_at = stalled_at(logs)
    printed_at = began_at and logs.printed_at(*texts, after=began_at - 0.01)
    return None if printed_at is None else round(printed_at - began_at, 1)


def steps_of(logs, attempt):
    return [record["step"] for record in logs.records("step", attempt=attempt)]


def repeated_steps(logs):
    """The number of steps that the second attempt has trained again."""
    return len(set(steps_of(logs, 1)) & set(steps_of(logs, 2)))


def summarize(logs):
    """One line of facts, for a job in any state."""
    facts = [f"{duration_s:.0f} s" for duration_s in logs.noted("duration_s")]
    facts += [f"{incident['code']} ({incident['description'][:100]})" for incident in logs.incidents]
    for label, texts in (("named", NAMED), ("ended", ENDED)):
        if (seconds := seconds_until(logs, texts)) is not None:
            facts.append(f"{label} after {seconds:.0f} s")
    for stall in logs.noted("stall"):
        end = "never" if stall["ends_at"] is None else f"after {announced_s(stall):.0f} s"
        facts.append(f"{stall['activity']} at {stall['where']}, end announced {end}")

    if (began_at := stalled_at(logs)) and (steps := logs.records("step", attempt=2)):
        facts.append(f"trained again after {steps[0]['time'] - began_at:.1f} s, repeated {repeated_steps(logs)} steps")
    for attempt in logs.verdict.get("attempts", ())[1:]:
        tier = (attempt["resumed_from"] or {}).get("tier", "no state of zrun's")
        verified = {True: "verified", False: "WRONG", None: "not checked"}[attempt["resume_verified"]]
        facts.append(f"resumed at step {attempt['resumed_step']} from {tier}, {verified}")
    facts += [f"{fault['overlapped']} overlapped snapshots" for fault in logs.records("fault") if fault["overlapped"]]
    facts += [f"GPU {save['used_share']:.1%} full" for save in logs.records("save")[:1] if save["used_share"] > 0.9]
    if samples := logs.records("sample"):
        facts.append(
            f"{len(samples)} samples, utilization up to {max(sample['utilization'] for sample in samples):.0%}"
        )
    for text, fact in ((SHARED_GPU, "waited for other jobs' GPU memory"), (DISCARDED, "stopped overlapping")):
        if logs.printed_at(text):
            facts.append(fact)
    return "; ".join(facts)


def announced_s(stall):
    return stall["stalled_s"] + stall["ends_in_s"]


def _explain(logs):
    """The first error that the job has printed, and zrun's reason for its end."""
    first_error = next(filter(_ERROR.search, logs.console), "none")
    return f"first error: {first_error[:400]}; zrun's reason: {logs.verdict.get('reason')}"


def check_played(logs):
    """The trial has got to its end."""
    assert logs.noted("duration_s"), f"{logs.folder.name} has not run"
    errors = logs.noted("error")
    assert not errors, f"{logs.folder.name}: {errors[0]}; {_explain(logs)}"


def check_succeeded(logs):
    check_played(logs)
    status = logs.noted("exit_status")[-1]
    assert status == 0, f"{logs.folder.name} ended with status {status}; {_explain(logs)}"


def check_cause(logs, **wanted):
    """The only incident has these fields. Return it."""
    incidents = logs.incidents
    assert len(incidents) == 1, f"one incident was due: {[incident['headline'] for incident in incidents]}"
    (incident,) = incidents
    reported = {name: incident.get(name) for name in wanted}
    assert reported == wanted, f"zrun reports {reported} instead of {wanted}: {incident['headline']}"
    return incident


def check_within(logs, *, named_s, ended_s=None):
    named_after_s = seconds_until(logs, NAMED)
    assert named_after_s is not None, "zrun did not name the fault"
    assert named_after_s <= named_s, f"zrun named the fault after {named_after_s} s, and not within {named_s} s"
    if ended_s is not None:
        ended_after_s = seconds_until(logs, ENDED)
        assert ended_after_s is not None, "zrun did not end the attempt"
        assert ended_after_s <= ended_s, f"zrun ended the attempt after {ended_after_s} s, and not within {ended_s} s"


def check_resumed(logs, tier="memory", *, can_verify=True):
    """The second attempt has continued where zrun says, from zrun's state in `tier`, or with None from the script's."""
    attempts = logs.verdict["attempts"]
    assert len(attempts) == 2, f"the job took {len(attempts)} attempts instead of 2"
    attempt = attempts[1]
    source = attempt["resumed_from"] or {}
    if tier is not None:
        assert source.get("tier") == tier, f"the job resumed from {source or 'nothing'}, and not from {tier}"
    assert attempt["resumed_step"], "the job started over"
    if steps := steps_of(logs, 2):
        assert min(steps) == attempt["resumed_step"] + 1, f"the script went on with step {min(steps)}"
        assert attempt["first_step"] == min(steps), f"zrun says that it went on with step {attempt['first_step']}"

    # zrun compares the data only in repeated steps, and a snapshot may be as new as the fault.
    must_verify = can_verify and (repeated_steps(logs) > 0 or not steps)
    verified = attempt["resume_verified"]
    assert verified or (verified is None and not must_verify), f"not verified: {attempt['resume_checks']}"


def check_no_complaints(logs, *expected):
    """zrun has given no warning, reported no risk and switched nothing off, apart from the `expected` texts."""
    risks = [f"resume risk [{risk['code']}]: {risk['what']}" for risk in logs.verdict["resume_risks"]]
    complaints = dict.fromkeys(filter(COMPLAINT.search, (*logs.console, *logs.rank_output, *risks)))
    allowed = (SHARED_GPU, _UNUSED_SETTING, *expected)
    unexpected = [line for line in complaints if not any(text in line for text in allowed)]
    assert not unexpected, "zrun complains: " + "\n    ".join(unexpected)


def check_weights(logs, bare, ranks):
    """Each rank has ended with the weights of the same rank under the bare launcher."""
    check_succeeded(bare)
    expected = {record["rank"]: record["weights"] for record in bare.records("finish") if record["is_finite"]}
    assert len(expected) == ranks, "the bare run's weights are missing or not finite, so they prove nothing"
    losses = [record["loss"] for record in bare.records("loss", rank=0)]
    assert len(set(losses)) > 1, "the bare run's loss is constant, so its weights prove nothing"
    weights = {record["rank"]: record["weights"] for record in logs.records("finish")}
    assert weights == expected, f"the weights differ from the bare launcher's; {_first_difference(logs, bare)}"


def _first_difference(logs, bare):
    """A difference in attempt 1 means that the script is not deterministic, or that zrun has disturbed it."""
    expected = {(record["rank"], record["step"]): record["loss"] for record in bare.records("loss")}
    for record in logs.records("loss"):
        if record["loss"] != (loss := expected.get((record["rank"], record["step"]))):
            place = f"step {record['step']} of attempt {record['attempt']} on rank {record['rank']}"
            return f"the loss differs first in {place}: {record['loss']} instead of {loss}"
    return "all losses are equal"
