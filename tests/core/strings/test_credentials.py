"""Only what is surely a credential gets a reference, and resolving that gives back the same command."""

import shlex

import pytest

from zrun.core.strings import credentials
from zrun.core.strings.scrubber import scrub_words

HUB = "hf_" + "Made0Up" * 5


@pytest.mark.parametrize(
    ("line", "value"),
    [
        (f"train.py {HUB}", HUB),
        (f"train.py --token={HUB}", HUB),
        ("train.py --hub_token made-up", "made-up"),
        ("train.py --push_to_hub_token=made-up", "made-up"),
        ("train.py --db-password 'two words'", "two words"),
        ("train.py +logger.api_key=made-up", "made-up"),
        ("train.py --db postgresql://postgres:postgres@host/postgres", "postgres"),
        ("train.py --db=redis://:made-up@host", "made-up"),
        ("PGPASSWORD=made-up python train.py", "made-up"),
        ("""bash -c 'python train.py --api-key "made-up" --lr 1; ls'""", "made-up"),
    ],
)
def test_a_credential_is_replaced_in_its_place(line, value):
    words = shlex.split(line)
    found = {}
    hidden = credentials.hide_in_words(words, found)
    assert list(found.values()) == [value]
    assert " ".join(hidden).count(value) == " ".join(words).count(value) - 1
    assert [credentials.reveal(word, found) for word in hidden] == words
    assert credentials.hide_in_words(hidden, {}) == hidden
    assert scrub_words(tuple(hidden)) == scrub_words(tuple(words))


@pytest.mark.parametrize(
    "line",
    [
        "--eos_token '<|endoftext|>' --pad_token=padding --input_key messages --label-key=answer",
        "--token_budget 100000 --key prompt_text --use_auth_token True",
        "--api_key_file key.pem --api_key /run/secrets/key --hub_token None --api_key EMPTY --password_length 1234",
        "--no-password data --ask_password data --hub_token --push_to_hub",
        "--out runs/sk-learn-baseline-with-a-long-name --name task-0123456789abcdef01234567",
        "ssh://git@host/repo docker://image:latest@sha256:0123 http://host:8000/a@b hf://datasets/a/b@main",
        "--hub_token '(secret:HF_TOKEN)' https://me:'(secret:KEY)'@host --password '$PASSWORD'",
    ],
)
def test_ordinary_arguments_stay(line):
    words = shlex.split(line)
    assert credentials.hide_in_words(words, {}) == words


def test_a_tokenizers_token_and_a_columns_key_are_shown():
    words = ("--eos_token", "<|endoftext|>", "--input_key", "messages", "data.label_key=answers_text")
    assert scrub_words(words) == words
