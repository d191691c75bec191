"""What a copy of the code holds, and what copying it again or deleting it may touch."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from zrun.cli.housekeeping.removal import plan_copy_removal, plan_removal
from zrun.core import split_runs
from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.formats import code_copies
from zrun.launch import runs
from zrun.launch.code_copies import layout, providing, users
from zrun.spec.copied_job import copy_variables, in_copy
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.worker.startup import tree_removal


class Project:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.runs_dir = root / "runs"
        self.write({"train.py": "old"})

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def git(self, *words: str, folder: str = ".") -> None:
        subprocess.run(["git", *words], cwd=self.root / folder, check=True, capture_output=True)

    def copy(self, **fields) -> Path:
        """Begin a run, and return its working directory."""
        spec = replace(JobSpec("train", ["train.py"], workdir=str(self.root), copy_code=True), **fields)
        self.spec = providing.for_new_run(spec, self.runs_dir)
        self.folder = Path(self.spec.code_copy.folder)
        self.run = self.add_run()
        users.release(self.folder)
        return Path(in_copy(self.spec).workdir)

    def add_run(self) -> RunFolder:
        run = runs.make_folder(self.runs_dir, "train")
        runs.write_job(run, spec_to_dict(self.spec), "")
        run.verdict_file.write_text('{"state": "STOPPED"}')
        return run

    def resume(self, *, is_renewed: bool = True) -> None:
        try:
            providing.for_earlier_run(self.spec, self.run, is_renewed=is_renewed)
        finally:
            users.release(self.folder)

    def results(self) -> list[str]:
        return [os.path.relpath(path, self.spec.code_copy.root) for path in code_copies.find_results(self.folder)]


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path / "home" / "work" / "project")


def split(copy: Path) -> tuple[set[str], set[str]]:
    """Return the copied files, and the links."""
    entries = {str(path.relative_to(copy)): path for path in copy.rglob("*")}
    links = {name for name, path in entries.items() if path.is_symlink()}
    return {name for name, path in entries.items() if path.is_file()} - links, links


def test_what_git_tracks_or_would_add_is_copied_and_the_rest_is_linked(project):
    project.write({".gitignore": "data/\nout/*\n!.gitkeep\n*.pt\n", "tracked.pt": "\0", "gone.py": "", "best.pt": ""})
    project.write({"data/a.txt": "", "out/.gitkeep": "", "lib/new.py": "", "lib/__pycache__/new.pyc": ""})
    project.write({"venv/pyvenv.cfg": "", "venv/lib/six.py": "", "vendor/tool/main.py": ""})
    project.git("init")
    project.git("init", folder="vendor/tool")
    project.git("add", "--force", "tracked.pt", "gone.py")
    (project.root / "gone.py").unlink()

    files, links = split(project.copy())
    assert files == {".gitignore", "train.py", "tracked.pt", "lib/new.py", "vendor/tool/main.py"}
    assert links == {".git", "best.pt", "data", "out", "venv", "vendor/tool/.git"}
    assert project.results() == []


def test_a_folder_is_copied_whatever_the_name_of_its_only_file(project):
    project.write({"prompts/README.md": "Answer briefly."})
    assert split(project.copy())[0] == {"train.py", "prompts/README.md"}


def test_the_whole_repository_is_copied_for_a_job_in_one_of_its_folders(project):
    project.write({"recipes/a/run.py": "", ".gitignore": "scratch/\n", "scratch/try.py": ""})
    project.git("init")
    assert split(project.copy(workdir=str(project.root / "recipes/a")).parents[1])[0] >= {
        "train.py",
        "recipes/a/run.py",
    }
    assert split(project.copy(workdir=str(project.root / "scratch")))[0] == {"try.py"}


def test_without_a_repository_the_small_text_files_are_copied(project):
    project.write({"configs/a.json": "{}", "lib/deep/model.py": "", "lib/logo.png": "\0", "big.txt": "x" * (2 << 20)})
    project.write({"out/config.json": "{}", "out/model.pt": "\0", ".cache/a.py": ""})
    (project.root / "empty").mkdir()
    os.mkfifo(project.root / "pipe")

    files, links = split(project.copy())
    assert files == {"train.py", "configs/a.json", "lib/deep/model.py"}
    assert links == {"lib/logo.png", "big.txt", "out", ".cache", "empty", "pipe"}


def test_paths_above_the_project_work_as_far_as_the_job_names_them(project):
    project.write({"../data/a": "near", "../../sets/b": "far", "../../.ssh/key": "", "job.yaml": "data: ../../sets"})
    copy = project.copy()
    assert ((copy / "../data/a").read_text(), (copy / "../../sets/b").read_text()) == ("near", "far")
    assert not (copy / "../../.ssh").exists()
    (copy / "../table.csv").write_text("")
    assert project.results() == ["../table.csv"]


def test_a_link_to_code_leads_to_the_copy_and_any_other_to_its_target(project, tmp_path):
    project.write({"configs/a.yaml": "old"})
    (project.root / "current.yaml").symlink_to(project.root / "configs/a.yaml")
    (project.root / "scratch").symlink_to(tmp_path)
    copy = project.copy()
    project.write({"configs/a.yaml": "new"})
    assert (copy / "current.yaml").read_text() == "old"
    assert (copy / "scratch").resolve() == tmp_path


@pytest.mark.parametrize("place", ["inside", "linked", "beside"])
def test_a_tool_that_follows_links_does_not_find_the_copy_inside_itself(project, tmp_path, place):
    if place == "linked":
        (tmp_path / "scratch").mkdir()
        project.runs_dir.symlink_to(tmp_path / "scratch")
    elif place == "beside":
        project.runs_dir = project.root.parent / "jobs"
    project.copy()
    copy = project.copy()
    seen = [name for _, folders, _ in os.walk(copy.parent, followlinks=True) for name in folders]
    assert code_copies.STORE not in seen


def test_no_credential_is_copied(project, monkeypatch):
    monkeypatch.setenv("DATABASE", "correct horse")
    private = {".env": "A=1", "keys/site.pem": "", "db.ini": "correct horse", "hub.yaml": f"key: hf_{'a1' * 17}"}
    private |= {"a.toml": 'api_key = "0123456789abcdef0123"', "a.json": '{"password": "0123456789abcdef0123"}'}
    harmless = {"tokenizer.json": '{"eos_token": "<|endoftext|>"}', "log.yaml": "api_key: ${oc.env:WANDB_API_KEY}"}
    project.write(private | harmless)
    copy = project.copy(secrets=["DATABASE"])
    assert split(copy)[0] == {"train.py", *harmless}
    assert all((copy / name).read_text() == text for name, text in private.items())
    assert project.folder.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("limit", "size"), [("MOST_BYTES", "KiB|kB"), ("MOST_FILES", "more than 3 files")])
def test_a_large_project_is_refused(project, monkeypatch, limit, size):
    monkeypatch.setattr(layout, limit, 3)
    project.write({f"samples/{number}.txt": "x" * 1000 for number in range(5)})
    with pytest.raises(UsageError, match=f"too large for copy_code: .*({size}).* mostly in samples"):
        project.copy()
    assert list(project.runs_dir.glob(".zrun-code/train-*")) == []


def test_results_are_not_moved_from_a_mounted_bucket_to_the_home_directory(project, tmp_path):
    project.runs_dir = tmp_path / f"state{split_runs.SUFFIX}"
    split_runs.mark(project.runs_dir, project.root / "runs")
    with pytest.raises(UsageError, match="may not last"):
        project.copy()


def test_copying_again_takes_the_edits_and_keeps_every_result(project, capsys):
    project.write({"gone.py": "", "table.csv": "head", "log.txt": "head", "best.pt": "\0", "out/a.pt": "\0"})
    copy = project.copy()
    (copy / "best.pt").unlink()
    (copy / "saves").mkdir()
    created = {"table.csv": "head, row", "log.txt": "head, row", "best.pt": "own", "saves/1.txt": "own", "a.py": "own"}
    for name, text in created.items():
        (copy / name).write_text(text)

    (project.root / "gone.py").unlink()
    (project.root / "log.txt").unlink()
    (project.root / "out/a.pt").unlink()
    project.write({"train.py": "fixed", "lib/added.py": "", "table.csv": "other", "a.py": "other", "out/a.txt": ""})
    project.write({"saves/1.txt": "other", "saves/2.txt": "other"})
    project.resume()

    assert (copy / "train.py").read_text() == "fixed"
    assert split(copy)[0] == {"train.py", "lib/added.py", *created}
    assert {name: (copy / name).read_text() for name in created} == created
    assert (copy / "out").is_symlink()
    assert "keeps its own a.py, saves, table.csv" in capsys.readouterr().err
    assert project.results() == ["a.py", "best.pt", "log.txt", "saves", "table.csv"]


def test_copying_again_brings_back_nothing_that_the_job_has_deleted_unless_it_has_changed(project, capsys):
    project.write({".gitignore": "/*.pt", "step-900.pt": "", "best.pt": "", "out/step-900.pt": "", "out/notes.txt": ""})
    project.write({"out/checkpoint-900/config.json": "{}", "saves/900.h5": "", "saves/fix.py": "old"})
    project.git("init")
    copy = project.copy()
    shutil.rmtree(copy / "out")
    shutil.rmtree(copy / "saves")
    (copy / "out").mkdir()
    (copy / "step-900.pt").unlink()
    (copy / "best.pt").unlink()
    time.sleep(0.05)  # a file's times are coarser than the clock
    project.write({"best.pt": "newer", "saves/fix.py": "newer", "saves/new.py": ""})

    project.resume()
    assert list((copy / "out").iterdir()) == []
    assert {path.name for path in (copy / "saves").iterdir()} == {"fix.py", "new.py"}
    assert "the copy lacks out/checkpoint-900, out/notes.txt" in capsys.readouterr().err
    assert [path.name for path in copy.glob("*.pt")] == ["best.pt"]


def test_copying_again_writes_and_deletes_nothing_through_a_link(project, tmp_path):
    project.write({"lib/a.py": "old", "lib/b.py": "old"})
    copy = project.copy()
    shutil.move(copy / "lib", tmp_path / "elsewhere")
    (copy / "lib").symlink_to(tmp_path / "elsewhere")
    project.write({"lib/a.py": "newer"})
    (project.root / "lib/b.py").unlink()
    project.resume()
    assert [file.read_text() for file in (tmp_path / "elsewhere").iterdir()] == ["old", "old"]


def test_a_copy_that_another_job_uses_is_not_changed(project, monkeypatch):
    copy = project.copy()
    other = project.add_run()
    monkeypatch.setattr(users, "is_live", other.__eq__)
    project.resume()  # there is nothing to change
    project.write({"train.py": "newer"})
    with pytest.raises(UsageError, match=f"{other.job} still uses"):
        project.resume()
    assert (copy / "train.py").read_text() == "old"


def test_two_ranks_can_delete_a_linked_folder_at_once(project, monkeypatch):
    (project.root / "out").mkdir()
    link = project.copy() / "out"
    monkeypatch.setenv("ZRUN_PROJECT_COPY", str(link.parent))
    found_by_both = tree_removal._link_to_original(link)
    monkeypatch.setattr(tree_removal, "_link_to_original", lambda _: found_by_both)
    for _ in range(2):
        tree_removal._rmtree(shutil.rmtree, link, ignore_errors=True)
    assert not link.exists()


def test_a_resumed_script_can_create_a_folder_that_was_deleted_in_the_project(project):
    (project.root / "out").mkdir()
    copy = project.copy()
    (project.root / "out").rmdir()
    project.resume(is_renewed=False)
    (copy / "out").mkdir(exist_ok=True)


def test_a_copy_goes_with_its_last_run_and_takes_nothing_along(project):
    project.write({"data/a.bin": "\0", "../other/b": ""})
    copy = project.copy()
    (copy / "__pycache__").mkdir()
    (copy / "__pycache__/train.cpython-315.pyc").write_text("")
    os.utime(copy / "train.py", (1, 1))  # as after `cp -r`
    other = project.add_run()

    assert plan_removal(project.run).execute() == []
    assert plan_copy_removal(project.folder).paths == []
    assert (copy / "train.py").exists()
    assert plan_removal(other).execute() == []
    assert not project.folder.exists()
    assert all((project.root / name).exists() for name in ("train.py", "data/a.bin", "../other/b"))


@pytest.mark.parametrize(
    "result", ["model.pt", "train.py", "__pycache__/model.pt", "../../copy.json", "../../out/a", "../../a.csv"]
)
def test_a_copy_with_a_result_or_without_its_record_stays(project, result):
    copy = project.copy()
    (copy / result).parent.mkdir(exist_ok=True)
    (copy / result).write_text("own")
    removal = plan_removal(project.run)
    assert removal.execute() == []
    assert "only copy" in removal.kept_path_reasons[project.folder]
    assert (copy / result).read_text() == "own"
    assert project.run.spec_json.exists()


def test_only_absolute_paths_of_code_and_settings_lead_to_the_copy(project, tmp_path):
    (alias := tmp_path / "alias").symlink_to(project.root)
    outputs = [f"{alias}/out", f"--scores={alias}/scores.json", f"{alias}-2/a.py"]
    copy = project.copy(workdir=str(alias), run=[f"{alias}/train.py", f"--config={project.root}/a.yaml", *outputs])
    assert in_copy(project.spec).run == [f"{copy}/train.py", f"--config={copy}/a.yaml", *outputs]


def test_a_command_can_name_a_result_in_another_copy(project):
    earlier = project.copy()
    (earlier / "model.pt").write_text("")
    (earlier / "saved.yaml").write_text("")
    relative = earlier.relative_to(project.root)
    copy = project.copy(run=["eval.py", f"--weights={relative}/model.pt", f"{earlier}/saved.yaml", f"ls {relative}"])
    _, weights, settings, text = in_copy(project.spec).run
    assert (copy / weights.removeprefix("--weights=")).samefile(earlier / "model.pt")
    assert (copy / settings).samefile(earlier / "saved.yaml")
    assert text == f"ls {relative}"


@pytest.mark.parametrize(
    ("run", "is_warned"),
    [
        ("bash install.sh", True),
        ("uv run --project . train.py", True),
        ("uv run --project=. train.py", True),
        ("uv run train.py --project mnist", False),
        ("uv run --project /opt/tools train.py", False),
        ("bash plain.sh", False),
    ],
)
def test_a_command_that_installs_the_copy_gets_a_warning(project, capsys, run, is_warned):
    project.write({"install.sh": "pip install -e .\n", "plain.sh": "# pip install -e .\nuv run train.py\n"})
    project.copy(run=run.split())
    assert ("import the copy" in capsys.readouterr().err) is is_warned


FINDER = """
import importlib.util, sys
MAPPING = {"renamed": "%s/code"}
class Finder:
    def find_spec(name, path=None, target=None):
        if name in MAPPING:
            return importlib.util.spec_from_file_location(name, MAPPING[name] + "/__init__.py")
sys.meta_path.append(Finder)
"""
"""In short, what setuptools installs for a project without a `src` folder."""


def test_editable_installs_and_the_search_path_lead_to_the_copy_in_their_order(project):
    project.write({"src/plain.py": "", "src/json.py": "", "code/__init__.py": "", "extra/listed.py": ""})
    project.write({"extra/sitecustomize.py": "print(__file__)"})
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", project.root / ".venv"], check=True)
    (site,) = project.root.glob(".venv/lib/*/site-packages")
    (site / "project.pth").write_text(f"{project.root}/src\nimport __editable___project_finder\n")
    (site / "__editable___project_finder.py").write_text(FINDER % project.root)
    (site / "library.py").write_text("")
    copy = project.copy()

    variables = copy_variables(project.spec, {"PYTHONPATH": str(project.root / "extra")})
    code = "for name in 'plain renamed listed library json'.split(): print(__import__(name).__file__)"
    python = project.root / ".venv/bin/python"
    *own, library, standard = subprocess.check_output([python, "-c", code], env=variables, cwd=copy, text=True).split()
    names = ["extra/sitecustomize.py", "src/plain.py", "code/__init__.py", "extra/listed.py"]
    assert own == [str(copy / name) for name in names]
    assert library == str(site / "library.py")
    assert not standard.startswith(str(project.root))


def test_a_stored_copy_still_tells_its_results(tmp_path):
    folder = shutil.copytree(Path(__file__).parents[1] / "golden/code-copy-1", tmp_path / "copy", symlinks=True)
    assert code_copies.find_results(folder) == [folder / "tree/project/scores.txt"]
    assert code_copies.read(folder).root == folder / "tree/project"
