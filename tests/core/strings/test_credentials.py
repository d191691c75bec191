"""Only what is surely a credential gets a reference, and resolving that gives back the same command."""

import shlex

import pytest

from zrun.core.strings import credentials
from zrun.core.strings.scrubber import scrub_words

HUB = "hf_" + "Made0Up" * 5
HEX = "0123456789abcdef" * 2 + "01234567"
AWS = "/Made0Up+K7MDENG/bPxRfiCYzEXAMPLEKEY0123"
AWS_LIKE_PATH = "/made/Up0K7MDENG/bPxRfiCYzEXAMPLEKEY0123"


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
        (f"pip install git+https://{HUB}@host/repo", HUB),
        ("train.py --db 'mysql://(secret:USER):made-up@host'", "made-up"),
        ("PGPASSWORD=made-up python train.py", "made-up"),
        ("""bash -c 'python train.py --api-key "made-up" --lr 1; ls'""", "made-up"),
        (f"train.py --wandb_key {HEX}", HEX),
        ("train.py --secret_key made-up", "made-up"),
        ("""train.py --config '{"text_key": "text", "api_key": "made up&1", "n": 1}'""", "made up&1"),
        (r"""train.py --config='{"db":{"password":"made\"up"}}'""", r"made\"up"),
        ("""train.py --config "{'api_key': 'made-up'}" """, "made-up"),
        (r"""bash -c 'train --config "{\"api_key\": \"made-up\"}"'""", "made-up"),
        (f"train.py --aws_secret_access_key {AWS}", AWS),
        (f"AWS_SECRET_ACCESS_KEY={AWS_LIKE_PATH} train.py", AWS_LIKE_PATH),
        ("train.py --password '$ecr3T!x'", "$ecr3T!x"),
        ("train.py --password=-made-up", "-made-up"),
        ("train.py 'db.password=Tr0ub&dor3xyz' lr=1", "Tr0ub&dor3xyz"),
        ("train.py '--override=db.password=made;up|too'", "made;up|too"),
        ("""train.py "db.password='made&up'" """, "made&up"),
        ("train.py --password 'api_key=made-up'", "api_key=made-up"),
        ("PGPASSWORD='two words' torchrun train.py", "two words"),
        ("bash -lc 'PGPASSWORD=made-up python train.py&&ls'", "made-up"),
        ("""bash -c "train 'db.password=made&up' lr=1" """, "made&up"),
        ("""bash -c "train --password 'made up&1' --lr 1" """, "made up&1"),
        ("train.py --db postgresql://me:made@up@host/db", "made@up"),
        ("train.py --db postgresql://me@server:@made@up#1@host?user=a@b", "@made@up#1"),
        ("train.py --db 'postgresql://me:$ecr3T!x@host'", "$ecr3T!x"),
        ("train.py --url 'https://host/v1?api_key=made-up&page=2'", "made-up"),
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
        "'git+https://(secret:GH_TOKEN)@host/repo'",
        f"--text_key text --cache_key {HEX} --revision {HEX} --wandb_project made-up --secret_key_file key.pem",
        "--api_key_file /path --api_key /home/Me/Keys/openai --api_key ~/key --api_key ./key",
        "--password '$VAR' --password '$db_pass' --api_key '$HOME/key' --api_key '$(cat key)' 'db.password=${oc.env:X}'",
        """bash -c 'train --password "$VAR" --hub_token --push --db postgresql://me:$VAR@host'""",
        """--config '{"eos_token": "</s>", "input_key": "text", "api_key": null, "password": "", "name": "made-up"}'""",
        "'https://host/a?key=text&page=2' 'http://host:8000?mail=a@b' 'url=https://host?at=12:30&mail=a@b'",
    ],
)
def test_ordinary_arguments_stay(line):
    words = shlex.split(line)
    assert credentials.hide_in_words(words, {}) == words


def test_a_tokenizers_token_and_a_columns_key_are_shown():
    words = ("--eos_token", "<|endoftext|>", "--input_key", "messages", "data.label_key=answers_text")
    assert scrub_words(words) == words
