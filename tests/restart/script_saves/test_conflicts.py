"""A script that refuses its resume option beside another gets advice with which it goes on."""

import argparse
import shlex
import sys
from pathlib import Path

import pytest
from tests.support.restart.verification import start
from tests.worker.hooked import install

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.restart.script_saves import hooks
from zrun.watch.errors.report import describe

__all__ = ["install", "start"]

WORDS = ["-t", "base.pt", "--model", "tiny"]


def set_up(check, **settings):
    parser = argparse.ArgumentParser()
    parser.add_argument("-t", "--init-weights", **settings)
    parser.add_argument("--model")
    parser.add_argument("--resume")
    args = parser.parse_args()
    check(parser, args)
    return args


@pytest.fixture
def last_refusal(start, monkeypatch):
    def last_refusal(check, words=WORDS, **settings):
        monkeypatch.setattr(sys, "argv", ["train.py", *words])
        Path("out").mkdir()
        start(1).train(2).save_all("out/last.pt").train(2)
        for number in range(2, 8):
            start(number, torchrun_form=True)
            with pytest.raises((Exception, SystemExit)) as raised:
                set_up(check, **settings)
            refusal = hooks.refusal(raised.value)
            if refusal.code is ErrorCode.OPTION_EXHAUSTED:
                return refusal
        raise AssertionError("the tries have not ended")

    return last_refusal


def names_both(_parser, args):
    if args.init_weights and args.resume:
        raise ValueError("Use only one of resume and init_weights")


def is_a_usage_error(parser, args):
    if args.init_weights and args.resume:
        parser.error("--init-weights is for a first start")


def exits(_parser, args):
    if args.init_weights and args.resume:
        sys.exit("give either --init-weights or --resume")


def asserts_without_a_message(_parser, args):
    source = Path("check.py").absolute()
    source.write_text("assert not (args.init_weights and args.resume)\n")
    exec(compile(source.read_text(), source, "exec"), {"args": args})


def checks_the_value_first(parser, args):
    Path(args.resume).stat()
    names_both(parser, args)


@pytest.mark.parametrize(
    "check", [names_both, is_a_usage_error, exits, asserts_without_a_message, checks_the_value_first]
)
def test_the_printed_arguments_pass_the_scripts_check(last_refusal, check):
    refusal = last_refusal(check)
    arguments = refusal.conflict["restart_args"]
    assert arguments == "--init-weights= --resume {checkpoint}"
    sys.argv += shlex.split(arguments.format(checkpoint="out/last.pt"))
    assert set_up(check).resume == "out/last.pt"
    assert describe(refusal)["conflict"] == refusal.conflict


@pytest.mark.parametrize(("words", "settings"), [(WORDS, {"type": Path}), (["-t"], {"action": "store_true"})])
def test_an_option_that_cannot_be_emptied_is_only_named(last_refusal, words, settings):
    assert last_refusal(names_both, words, **settings).conflict == {"option": "--init-weights", "restart_args": ""}


@pytest.mark.parametrize(
    "message", ["no model here", "cannot resume from out/model/model.pt", "--init-weights and --model", "no resume"]
)
def test_another_error_blames_no_option(last_refusal, message):
    def fails(_parser, _args):
        raise ValueError(message)

    assert last_refusal(fails).conflict is None
