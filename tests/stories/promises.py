"""Compares what zrun had promised before each fault with the step at which the script then really went on."""

LOSES_MEMORY = ("loss", "agent", "keeper", "unwatched", "node")


def check_promises(run, resumed_at):
    """`resumed_at(attempt)` is the script's own record: the steps that it took as done, or None if it never trained."""
    attempts = run.job.verdict["attempts"]
    for fault in run.faults:
        later = (resumed_at(one["attempt"]) for one in attempts if one["attempt"] > fault.attempt)
        truth = next((step for step in later if step is not None), None)
        if truth is None or fault.attempt not in run.promises:
            continue
        live, on_disk = run.promises[fault.attempt]
        assert live is not None, f"zrun status did not say where attempt {fault.attempt} would resume"
        promise = on_disk if fault.kind in LOSES_MEMORY else live
        assert promise is None or truth >= promise["step"], f"{fault} went on after step {truth}, against {promise}"

    for attempt, promise in run.last_words.items():
        assert promise is not None, f"the verdict after attempt {attempt} did not say where the job would resume"
        truth = resumed_at(attempt + 1)
        if promise["source"] != "start":
            assert truth in (promise["step"], None), f"attempt {attempt + 1} went on after {truth}, against {promise}"

    for attempt in attempts[1:]:
        if (truth := resumed_at(attempt["attempt"])) is not None:
            assert attempt["lost_work"] == (truth == 0), f"attempt {attempt['attempt']} went on after step {truth}"
    if any(attempt["lost_work"] for attempt in attempts):
        assert "started over from step 1" in run.console
