"""Advice on resuming is given only where it can help, and once."""

import pytest
from tests.decisions.playbook import After, asks, fails, heard, killed, running, spec_of, started, verified

from zrun.cli.output.resume_notice import ResumeNotice
from zrun.cli.output.verdict import format_verdict
from zrun.core.resume_advice import advise_on_unused_save, spell_out
from zrun.decisions.events import RiskReported, ScriptSaved
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Torchrun
from zrun.wire.report import ScriptSave
from zrun.wire.risks import ResumeRisk


def command():
    return running(spec_of(torchrun=Torchrun())).given(verified(1, 27))


def stopped(play, attempt=1):
    return decode_status(verdict_view(play.given(asks("stop"), heard("a", "idle", attempt)).done()))


def started_over(arguments):
    play = command().given(ScriptSaved(1, ScriptSave(20, "/out/last.pt", resumable=False, arguments=arguments)))
    fails(play, 1, killed(1, step=28), step=27).given(After(5), heard("a", "running", 2), started(2, None))
    return stopped(play.given(RiskReported(2, ResumeRisk("checkpoint-not-resumed", "without reading last.pt"))), 2)


def test_resume_is_advised_only_with_a_save():
    assert stopped(command())["hint"] == "run the same command"
    assert "--resume" in stopped(command().given(ScriptSaved(1, ScriptSave(20, "/out/last.pt"))))["hint"]


def test_a_resume_that_would_start_over_is_given_the_likely_option():
    arguments = "--load_weights {checkpoint}"
    save = ScriptSave(20, "/out/20.pt", resumable=False, arguments=arguments, is_export=True, lacks="the optimizer")
    verdict = stopped(command().given(ScriptSaved(1, save)))
    hint = spell_out(verdict["hint"], "zrun python train.py")
    assert hint.startswith("a plain resume would start over from step 1, unless the script loads /out/20.pt by itself")
    assert hint.endswith(f"`zrun --resume={verdict['job']} --restart-args='{arguments}' python train.py`")


@pytest.mark.parametrize(("play", "setting"), [(command, "--restart-args="), (running, "restart.args: ")])
def test_without_a_likely_option_the_setting_is_named(play, setting):
    hint = stopped(play().given(ScriptSaved(1, ScriptSave(20, "/out/20.pt", resumable=False))))["hint"]
    assert "would start over" in hint
    assert setting in hint


@pytest.mark.parametrize(("arguments", "counts"), [("resume={checkpoint}", (1, 0)), ("", (0, 1))])
def test_a_script_without_a_resume_option_is_pointed_to_a_session(arguments, counts):
    text = "\n".join(format_verdict(started_over(arguments), "/run"))
    assert (text.count("--restart-args"), text.count("Session")) == counts


def test_the_console_gives_the_advice_in_its_first_message_only():
    status = started_over("resume={checkpoint}")
    first, second = (f"{start} {status['resume_point']['advice']}" for start in ("A fault.", "A risk."))
    notice = ResumeNotice()
    assert [notice.without_repeated_advice(text, status) for text in (first, second)] == [first, "A risk."]


@pytest.mark.parametrize("known", [{"setting": "resume_from_checkpoint"}, {"arguments": "--load {checkpoint}"}])
def test_the_advice_explains_the_placeholder_with_its_value(known):
    save = ScriptSave(20, "/out/epoch_0", resumable=False, checkpoint="/out/epoch_0/model.pt", **known)
    advice = stopped(command().given(ScriptSaved(1, save)))["resume_point"]["advice"]
    assert advice.endswith("{checkpoint} stands for the newest save, now `/out/epoch_0/model.pt`.")


def test_a_newer_save_does_not_make_the_advice_new():
    first, second = (
        advise_on_unused_save("", "go", path, has_restart_args=False, is_command=True) for path in ("/a.pt", "/b.pt")
    )
    status = {"resume_point": {"advice": first}}
    notice = ResumeNotice()
    texts = [f"A fault. {first}", f"A risk. {second} More."] * 2
    assert [notice.without_repeated_advice(text, status) for text in texts] == [texts[0], "A risk. More."] * 2
