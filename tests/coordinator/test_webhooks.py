"""`notify`: messages reach a real HTTP server, also one that fails at first; each once, in order, and without secrets."""

import asyncio
import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.coordinator.attempts import end, failure, start
from tests.support.coordinator.webhooks import Channel

from zrun.coordinator import webhook
from zrun.core.run_dir import RunFolder
from zrun.spec.job import Notify
from zrun.wire.metrics import BadLoss

EVERYTHING = ["hang", "failed", "restarted", "succeeded", "stopped", "preempted"]


@pytest.fixture
def channel() -> Iterator[Any]:
    made: list[Channel] = []

    def begin(*answers: int) -> Channel:
        made.append(Channel(*answers))
        return made[-1]

    yield begin
    for one in made:
        one.close()


def test_whoever_asks_for_failures_is_told_of_a_diverged_loss(serve: Any, agent: Any, kit: Any, channel: Any) -> None:
    chat = channel()
    served = serve(kit.spec("toy", notify=[Notify(["failed"], "CHAT_URL")]), env={"CHAT_URL": chat.url})
    job, one = served.home.name, agent(served)
    one.report()
    start(one, kit, job)
    running = {"doing": kit.Doing.RUNNING, "attempt": 1, "seen": 1, "resumed_step": 0}
    one.report(job, **running, rows=kit.rows(26), bad_losses=[BadLoss(25, 1, "loss", "nan")])
    (message,) = chat.wait(1)
    assert message["text"] == f"{job}: loss became nan at step 25 on rank 1"


def test_a_message_hides_undeclared_credentials_and_keeps_the_rest(serve, agent, kit, channel):
    chat = channel()
    inherited = {"HF_TOKEN": "made-up-token", "DB_PASSWORD": "two made-up words", "DB": "pg://me:made-up-login@db/x"}
    spec = kit.spec("toy", notify=[Notify(["failed"], "CHAT_URL")], env={"WANDB_API_KEY": "made-up-key"})
    spec = msgspec.structs.replace(spec, run=[*spec.run, "--hub_token", "made-up-argument"])
    served = serve(spec, env={"CHAT_URL": chat.url, "USE_AUTH": "true", "DATASET": "wikitext-103", **inherited})
    job, one = served.home.name, agent(served)
    one.report()
    start(one, kit, job)
    hidden = ["made-up-token", "two made-up words", "me:made-up-login", "made-up-key", "made-up-argument"]
    quoted = " ".join([*hidden, "hf_" + "fromafile" * 4, "made-up-to…", "true wikitext-103"])
    running = {"doing": kit.Doing.RUNNING, "attempt": 1, "seen": 1, "resumed_step": 0}
    one.report(job, **running, rows=kit.rows(26), bad_losses=[BadLoss(25, 1, quoted, "nan")])

    (message,) = chat.wait(1)
    assert message["text"] == f"{job}: {'[secret] ' * 6}[secret]… true wikitext-103 became nan at step 25 on rank 1"
    assert "made-up" not in json.dumps(message)
    assert "made-up" not in json.dumps(kit.eventually(lambda: told(served.home), "messages.jsonl"))


@pytest.mark.long
def test_a_job_reports_each_change_once_across_a_restart_of_its_coordinator(
    serve: Any, agent: Any, kit: Any, channel: Any
) -> None:
    chat = channel(500)
    spec = kit.spec(
        "toy",
        notify=[Notify(EVERYTHING, "CHAT_URL")],
        secrets=["KEY"],
        restart=kit.Restart(backoff={"crash": kit.Backoff(0.0, 0.0)}),
    )
    served = serve(spec, env={"CHAT_URL": chat.url, "KEY": "hunter22-secret"})
    job = served.home.name
    one = agent(served)
    one.report()
    start(one, kit, job)
    assert one.configs[job].secrets == {"KEY": "hunter22-secret"}, "the address is for nobody but us"
    assert "CHAT_URL" not in one.configs[job].env
    running = {"doing": kit.Doing.RUNNING, "attempt": 1, "seen": 1, "resumed_step": 0}
    one.report(job, **running, rows=kit.rows(4))
    broken = [{**failure(), "message": "<!channel> hunter22-secret & more", "traceback": None}]
    fallen = running | {"doing": kit.Doing.FAILED, "failures": broken, "collected": 1}
    one.report(job, **fallen, rows=kit.rows(4, flags=kit.RowFlag.FAILED, state="Z"))
    one.order(job, lambda o: o.ending is not None)
    one.report(job, doing=kit.Doing.IDLE, attempt=1, seen=1, failures=broken, collected=1)
    start(one, kit, job, attempt=2)
    one.report(job, doing=kit.Doing.RUNNING, attempt=2, seen=2, rows=kit.rows(9), resumed_step=4)
    (again,) = chat.wait(1)
    assert "restarted at step 4 after" in again["text"]
    assert "&lt;!channel&gt; [secret] &amp; more" in again["text"]
    assert {"title": "steps_lost", "value": "0", "short": True} in again["attachments"][0]["fields"]
    kit.eventually(lambda: told(served.home), "messages.jsonl")
    port = served.port
    served.kill()
    served.start(port)
    one = agent(served)
    one.report(job, doing=kit.Doing.FINISHED, attempt=2, seen=2, rows=kit.rows(20, flags=kit.RowFlag.FINISHED))
    end(one, kit, job, 2)
    one.expect(kit.Leave)
    one.close()
    assert served.ended() == 0
    assert [m["on"] for m in told(served.home)] == ["restarted", "succeeded"]
    assert [m["tries"] for m in told(served.home)] == [2, 1]
    assert len(chat.posts) == 2
    assert f"{job} SUCCEEDED" in chat.posts[1]["text"]
    everything = b"".join(path.read_bytes() for path in served.home.rglob("*") if path.is_file())
    assert b"s3cret-part" not in everything
    assert b"hunter22" not in everything


def told(home: Path) -> list[dict[str, Any]]:
    path = RunFolder(home).sent_notifications_file
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def send(url: str) -> webhook.DeliveryResult:
    return asyncio.run(
        webhook.deliver(url, webhook.build_body("failed", "it < failed", {"step": 3}), first_pause_s=0.01)
    )


def test_transient_errors_are_retried_and_permanent_ones_are_not(channel: Any) -> None:
    shaky = channel(500, 503, 429)
    assert send(shaky.url) == webhook.DeliveryResult(delivered=True, status=200, tries=4)
    assert shaky.posts[0]["text"] == "it &lt; failed"
    assert shaky.posts[0]["attachments"][0]["color"] == "danger"
    gone = channel(404)
    assert send(gone.url) == webhook.DeliveryResult(delivered=False, status=404, error="not now", tries=1)
    moved = channel(302)
    assert send(moved.url).status == 302, "an address with a secret in it follows nobody"
    for wrong in ("", "ftp://x/y", "http://", "not an address", "http://[::1", "http://exa\x00mple/"):
        assert not send(wrong).delivered, wrong


def test_a_server_that_never_answers_costs_a_try_and_no_more(channel: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    post = webhook._post

    async def post_to_a_silent_server(client: Any, _url: str, content: bytes) -> webhook.DeliveryResult:
        with socket.create_server(("127.0.0.1", 0)) as silent, monkeypatch.context() as patch:
            patch.setattr(webhook, "TRY_S", 0.5)
            first_try = await post(client, f"http://127.0.0.1:{silent.getsockname()[1]}", content)
        assert first_try.error == "TimeoutError"
        return first_try

    tries = iter([post_to_a_silent_server, post])

    async def post_next(*arguments: Any) -> webhook.DeliveryResult:
        return await next(tries)(*arguments)

    monkeypatch.setattr(webhook, "_post", post_next)
    outcome = send(channel().url)
    assert (outcome.delivered, outcome.tries) == (True, 2)


def test_rank_output_cannot_mention_anyone_or_embed_a_link():
    text = "@all <!channel> ![x](y)"
    body = webhook.build_body("failed", text, {"cause": text})
    (attachment,) = body["attachments"]
    shown = {body["text"], attachment["fallback"], attachment["fields"][0]["value"]}
    assert shown == {"@\u200ball &lt;!channel&gt; ![x]\u200b(y)"}
