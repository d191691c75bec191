"""Waits for a job's standbys."""

from tests.e2e.conftest import Job

OF_THE_ATTEMPT = {
    "ZRUN_ATTEMPT",
    "ZRUN_RESTART_CAUSE",
    "ZRUN_SHM_DIR",
    "ZRUN_ATTEMPT_DIR",
    "ZRUN_SPOOL_DIR",
    "ZRUN_MARK",
    "ZRUN_SETTINGS",
    "ZRUN_DECK",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_ERROR_FILE",
    "TORCH_FR_DUMP_TEMP_FILE",
}
"""They are there in both, with another value."""


def agent_log(job: Job) -> str:
    found = [path.read_text() for path in (job.folder / "runs").glob("*/agent.log")]
    return found[0] if found else ""


def wait_for_standbys(job: Job, ranks: list[int], times: int = 1) -> None:
    """Needs `standby.paced: false`: beside the tests that run in parallel, paced standbys take minutes."""
    job.until("standbys", lambda: agent_log(job).count(f'"ready": {ranks}') >= times, every_s=0.5)
