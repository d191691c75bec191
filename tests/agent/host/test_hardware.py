"""GPU health through the real nvidia-ml-py and a fake driver library, and the site's health command."""

import asyncio
import sys

import pytest
from tests.agent.host.fake_nvml import install_fake_nvml

from zrun.agent.host import gpu_monitor, health_command
from zrun.agent.host.gpu_monitor import GpuMonitor, read_once
from zrun.agent.host.hardware import HardwareMonitor
from zrun.wire.report import Doing, GpuReading, JobReport, Vitals

needs_compiler = pytest.mark.system("g++")


@pytest.fixture
def set_gpu(tmp_path, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    for name, value in install_fake_nvml(tmp_path).items():
        monkeypatch.setenv(name, value)
    return lambda name, value: (tmp_path / name).write_text(str(value))


def monitored(create, scenario):
    """Run `scenario(monitor, changed)`, where awaiting `changed()` waits for the next change of health."""

    async def run():
        changes = asyncio.Queue()
        monitor = create(lambda: changes.put_nowait(None))
        task = asyncio.create_task(monitor.run())
        try:
            await asyncio.wait_for(scenario(monitor, changes.get), 120)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    asyncio.run(run())


async def first_sample(monitor):
    while not monitor.sample.gpus:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@needs_compiler
@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("remap", 1, "GPU 1: row remapping failed"),
        ("handle", 15, "GPU 1: GPU is lost"),
        ("recovery", 2, "GPU 1: the driver requests a reset"),
        ("init", 18, "the GPU driver is unusable"),
        pytest.param("init", 9, None, id="no driver"),
        pytest.param("handle", 4, None, id="no permission"),
        ("xid", 119, "GPU 1: Xid 119"),
        ("xid", 150, "GPU 1: Xid 150"),
        pytest.param("xid", 31, None, id="a kernel's page fault"),
        pytest.param("xid", 145, None, id="a link error that needs no reset"),
        pytest.param("ecc", 5, None, id="old errors"),
    ],
)
def test_hardware_problems_are_detected(set_gpu, name, value, problem):
    set_gpu(name, value)
    sample = read_once()
    assert len(sample.gpus) == (0 if name == "init" else 2)
    assert [text[: len(problem or "")] for text in sample.problems] == ([problem] if problem else [])


@needs_compiler
@pytest.mark.parametrize("selection", ["0", "GPU-0a"])
def test_hidden_gpus_are_ignored(set_gpu, monkeypatch, selection):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", selection)
    set_gpu("remap", 1)
    assert read_once().gpus == (GpuReading(0, 0.9, 0, 80 << 30),)


@needs_compiler
@pytest.mark.parametrize(
    ("selection", "hidden", "problem"),
    [
        ("0", [1], ""),
        ("GPU-0a", [1], ""),
        ("", [0, 1], ""),
        ("1", [0], "GPU 1: row remapping failed"),
        (None, [], ""),
        ("MIG-3c", [], ""),
    ],
)
def test_a_job_is_judged_by_the_gpus_that_its_ranks_see(set_gpu, selection, hidden, problem):
    set_gpu("remap", 1)
    monitor = HardwareMonitor(lambda: None)
    monitor.gpu_monitor = GpuMonitor(lambda: None)
    monitor.gpu_monitor.sample = read_once()
    report = monitor.add_to_job(JobReport(Doing.RUNNING, 1, 1), selection)
    assert (report.hidden_gpus, report.hardware_problem) == (hidden, problem)
    assert sorted([*monitor.gpu_monitor.memory_used(selection), *hidden]) == [0, 1]
    assert monitor.add_to(Vitals()).hardware_problem == "GPU 1: row remapping failed"


@needs_compiler
@pytest.mark.parametrize(("traffic", "selection", "works"), [(3, None, True), (3, "0", False), (0, None, False)])
def test_a_job_works_while_a_gpu_that_it_sees_has_memory_traffic(set_gpu, traffic, selection, works):
    set_gpu("traffic", traffic)
    monitor = HardwareMonitor(lambda: None)
    monitor.gpu_monitor = GpuMonitor(lambda: None)
    monitor.gpu_monitor.sample = read_once()
    assert monitor.add_to_job(JobReport(Doing.RUNNING, 1, 1), selection).gpus_work is works


@needs_compiler
def test_new_errors_and_a_stuck_driver_are_reported(set_gpu, monkeypatch):
    monkeypatch.setattr(gpu_monitor, "SAMPLE_S", 0.02)

    async def scenario(monitor, changed):
        await first_sample(monitor)
        for name, value, problem in [("ecc", 1, "GPU 1: uncorrectable ECC"), ("xid", 79, "GPU 1: Xid 79")]:
            set_gpu(name, value)
            await changed()
            assert problem in monitor.sample.problems[0]

    async def stuck(monitor, changed):
        await changed()
        assert "did not answer" in monitor.sample.problem
        monkeypatch.setattr(gpu_monitor, "TIMEOUT_S", 60)
        set_gpu("hang", 0)
        await first_sample(monitor)
        assert monitor.sample.problems == []

    monitored(GpuMonitor, scenario)
    monkeypatch.setattr(gpu_monitor, "TIMEOUT_S", 0.3)
    set_gpu("hang", 1)
    monitored(GpuMonitor, stuck)


@needs_compiler
@pytest.mark.parametrize("xid", [149, 154])
def test_a_request_for_a_reset_is_read_as_soon_as_its_xid_arrives(set_gpu, monkeypatch, xid):
    monkeypatch.setattr(gpu_monitor, "SAMPLE_S", 3600)

    async def scenario(monitor, changed):
        await first_sample(monitor)
        set_gpu("recovery", 1)
        set_gpu("xid", xid)
        await changed()
        assert "requests a reset" in monitor.sample.problems[0]

    monitored(GpuMonitor, scenario)


@needs_compiler
def test_a_restart_waits_for_gpu_memory(set_gpu):
    async def scenario(monitor, _changed):
        await first_sample(monitor)
        waiting = asyncio.create_task(monitor.wait_for_release({0: 0, 1: 0}))
        for _ in range(3):
            await monitor.refresh()
        assert not waiting.done()
        set_gpu("used", 1 << 20)
        assert await waiting == []

    set_gpu("used", 70 << 30)
    monitored(GpuMonitor, scenario)


def test_the_health_command_closes_and_reopens_the_node(tmp_path, monkeypatch):
    monkeypatch.setenv("ZRUN_HEALTH_COMMAND", f"echo checking; echo fan 2 stopped >&2; test -e '{tmp_path}/fixed'")

    async def scenario(monitor, changed):
        await changed()
        assert monitor.add_to(Vitals()).unfit == "the health command exited with code 1: fan 2 stopped"
        (tmp_path / "fixed").touch()
        monitor.command.run_soon()
        await changed()
        assert monitor.add_to(Vitals()).hardware_problem == ""

    monitored(HardwareMonitor, scenario)


def test_a_health_command_that_hangs_is_a_problem(monkeypatch):
    monkeypatch.setattr(health_command, "TIMEOUT_S", 0.1)
    assert "did not finish" in asyncio.run(health_command.run_health_command("sleep 1000 | cat"))


@needs_compiler
@pytest.mark.parametrize(
    ("reasons", "clock", "throttled"),
    [
        (0x48, 1900, "overheating, 1900 of 1980 MHz"),
        (0x4, 900, "power limit, 900 of 1980 MHz"),
        (0x4, 1700, ""),
        (0x1, 200, ""),
    ],
)
def test_throttling_is_reported_unless_it_is_usual_for_a_busy_or_idle_gpu(set_gpu, reasons, clock, throttled):
    set_gpu("reasons", reasons)
    set_gpu("clock", clock)
    sample = gpu_monitor.read_once()
    assert (sample.throttled, sample.problems) == ({"1": throttled} if throttled else {}, [])


def test_a_reader_that_an_old_pynvml_breaks_is_reported_but_is_no_fault(tmp_path, monkeypatch):
    (tmp_path / "pynvml-11.5.3.dist-info").mkdir()
    (tmp_path / "pynvml-11.5.3.dist-info/METADATA").write_text("Name: pynvml\nVersion: 11.5.3\n")
    (tmp_path / "pynvml.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(gpu_monitor, "READER", (sys.executable, "-m", "zrun.agent.host.nvml_reader"))
    sample = read_once()
    assert "is not checked: AttributeError" in sample.reader_failure
    assert "pynvml 11.5.3 hides nvidia-ml-py" in sample.reader_failure
    assert sample.problems == []

    async def scenario(monitor, _changed):
        while monitor.sample != sample:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    monitored(GpuMonitor, scenario)
