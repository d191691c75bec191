"""Follows each guide in docs/guides: runs its commands, and checks the output that it shows."""

import os
import re
import signal

import pytest
from tests.clusters.conftest import slurm  # noqa: F401 - a fixture
from tests.docs.reader import GUIDES, ROOT, Reader, find_lines, read_steps
from tests.e2e.hosts.conftest import Hosts
from tests.e2e.two_agents.conftest import HEAD
from tests.null_gpu.conftest import null_gpu_env, torch_version  # noqa: F401 - fixtures
from tests.support.clusters.sharded_example import env  # noqa: F401 - a fixture

ON_ONE_MACHINE = ["first-try.md", "crash.md", "hang.md", "slow-job.md"]


def test_every_guide_is_followed_here_and_shows_output():
    pages = sorted(GUIDES.iterdir())
    with_own_test = ["session.md", "sharded-job.md", "time-limit.md", "several-nodes.md"]
    assert [page.name for page in pages] == sorted(ON_ONE_MACHINE + with_own_test)
    assert all(any(step.command and step.shown for step in read_steps(page)) for page in pages)


def test_the_guide_shows_the_job_file_that_it_submits():
    fields = (ROOT / "examples/trainer/slurm.yaml").read_text()
    assert f"```yaml\n{fields}```" in (GUIDES / "time-limit.md").read_text()


@pytest.mark.parametrize(
    ("page", "number", "example"),
    [
        (GUIDES / "session.md", 0, "epochs"),
        (GUIDES / "session.md", 2, "accelerated"),
    ],
)
def test_the_shown_edit_is_that_of_the_example(page, number, example):
    script = (ROOT / "examples" / example / "train.py").read_text()
    edit = re.findall(r"```diff\n(.*?)```", page.read_text(), re.DOTALL)[number]
    kept = [line[1:].strip(" .") for line in edit.splitlines() if not line.startswith("-")]
    assert [line for line in kept if line not in script] == []


def test_the_reference_has_the_examples_batch_script_with_other_resources_and_another_command():
    def shared_lines(script):
        return [line for line in script.splitlines() if not line.startswith(("#SBATCH --nodes=", "srun zrun "))]

    shown = (ROOT / "docs/reference/slurm.md").read_text().partition("```sh\n")[2].partition("```")[0]
    assert shared_lines(shown) == shared_lines((ROOT / "examples/trainer/train.sbatch").read_text())


@pytest.mark.parametrize(
    ("output", "matches"),
    [
        ("rank 1: killed (step 7)\nattempt 2 resumed\n", True),
        ("noise\nrank 1:   killed (step 1234)\nnoise\nattempt 2 resumed\n", True),
        ("rank 0: killed (step 7)\nattempt 2 resumed\n", False),
        ("rank 1: stopped (step 7)\nattempt 2 resumed\n", False),
        ("attempt 2 resumed\nrank 1: killed (step 7)\n", False),
    ],
)
def test_only_figures_may_differ_from_the_shown_output(output, matches):
    _, missing = find_lines(["rank 1: killed (step 95)", "attempt 2 resumed"], output)
    assert (missing == []) is matches


def test_a_figure_may_turn_a_shown_plural_into_a_singular():
    assert find_lines(["32 steps lost"], "1 step lost")[1] == []


@pytest.mark.parametrize("label", ["RECOVERING:", "crash:"])
def test_a_shown_kill_may_have_interrupted_a_snapshot(label):
    shown = [f"{label} rank 1 was killed by SIGKILL"]
    assert find_lines(shown, f"{label} in a save, rank 1 was killed by SIGKILL")[1] == []
    assert find_lines(shown, f"{label} in a save, rank 0 was killed by SIGKILL")[1] == shown
    assert find_lines(shown, f"{label} in an evaluation, rank 1 was killed by SIGKILL")[1] == shown


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("guide", ON_ONE_MACHINE)
def test_a_guide_works_as_written(guide, tmp_path):
    Reader(tmp_path).follow(guide)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_guide_to_a_time_limit_works_in_a_real_slurm(slurm, tmp_path):  # noqa: F811
    Reader(tmp_path, slurm.env).follow("time-limit.md")


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_guide_to_a_sharded_job_works_in_a_real_slurm(env, tmp_path):  # noqa: F811
    Reader(tmp_path, env).follow("sharded-job.md")


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_guide_to_session_ends_with_the_weights_of_torchrun(tmp_path):
    reader = Reader(tmp_path)
    reader.follow("session.md")

    script = re.sub(r".*# added\n", "", (ROOT / "examples/epochs/train.py").read_text())
    (tmp_path / "plain.py").write_text(re.sub(r" in .*# was: (.*)", r" in \1:", script))
    bare = reader.type("torchrun --standalone --nproc-per-node 2 plain.py", "")
    bare.wait()
    assert re.search(r"sha256=\w+", bare.output())[0] in reader.terminals[0].output()


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.system("root", "ip", "nsenter")
def test_the_guide_to_several_nodes_works_in_two_network_namespaces(tmp_path):
    hosts = Hosts(tmp_path, dict(os.environ), ("b",))

    def fail():
        hosts.signal_all("b", signal.SIGSTOP)  # no process may report the end of another
        hosts.signal_all("b", signal.SIGKILL)

    machines = {"node0": hosts.inside(HEAD), "node1": hosts.inside("b")}
    try:
        Reader(tmp_path, machines=machines, events={"node1 fails": fail}).follow("several-nodes.md")
    finally:
        hosts.end()
