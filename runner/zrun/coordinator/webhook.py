"""Posts a message to a webhook, retrying transient failures.

The body uses Slack's incoming webhook format, which Mattermost, Rocket.Chat and Discord (`/slack`) also accept.
"""

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from tenacity import RetryCallState

TRY_S: Final = 10.0
"""Total time limit for one request."""
KEEP_TRYING_S: Final = 3600.0
LONGEST_PAUSE_S: Final = 60.0
_EXCERPT_BYTES: Final = 200
"""How many bytes of a refusal's body are kept as the error's text."""
_JSON: Final = {"content-type": "application/json"}
_COLOURS: Final = {
    "failed": "danger",
    "bad_loss": "danger",
    "hang": "warning",
    "slow": "warning",
    "growth": "warning",
    "edited": "warning",
    "succeeded": "good",
}


@dataclass(frozen=True, slots=True)
class DeliveryResult:
    """`status` is the HTTP status, or 0 without a response. `wait_s` comes from the Retry-After header."""

    delivered: bool
    status: int = 0
    error: str = ""
    is_retryable: bool = False
    wait_s: float = 0.0
    tries: int = 1


def build_body(on: str, text: str, facts: Mapping[str, Any]) -> dict[str, Any]:
    """Build the body: `text` followed by a table of facts, escaped so that it cannot mention a channel.

    `on` is the occasion, such as "hang", and selects the color.
    """
    fields = [{"title": name, "value": _escape(str(value)), "short": True} for name, value in facts.items()]
    attachment = {"color": _COLOURS.get(on, "#888888"), "fallback": _escape(text), "fields": fields}
    return {"text": _escape(text), "attachments": [attachment]}


def _escape(text: str) -> str:
    """Disable links and mentions, even in a rank's error message.

    Slack needs <…> for both. Other services also read a plain @all and Markdown links, which a zero-width space breaks.
    """
    text = text.replace("@", "@\u200b").replace("](", "]\u200b(")
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


async def deliver(url: str, body: dict[str, Any], *, first_pause_s: float = 1.0) -> DeliveryResult:
    """Retry until delivered, permanently rejected or KEEP_TRYING_S has passed. Safe to cancel."""
    scheme = _scheme(url)
    if scheme is None:
        # A webhook's URL is given as a secret, so the error must not quote it.
        return DeliveryResult(delivered=False, error="the secret is not an http(s) URL")

    import httpx2  # lazy: adds 50 ms to startup
    from tenacity import AsyncRetrying, retry_if_result, stop_after_delay

    # Loading the certificates blocks, so a thread does it. Plain HTTP needs none.
    verify = await asyncio.to_thread(httpx2.create_ssl_context) if scheme == "https" else False
    content = json.dumps(body).encode()  # ASCII-escaped: rank output may not be valid UTF-8
    async with httpx2.AsyncClient(verify=verify, timeout=TRY_S, follow_redirects=False) as client:
        retrying = AsyncRetrying(
            retry=retry_if_result(lambda outcome: outcome.is_retryable),
            stop=stop_after_delay(KEEP_TRYING_S),
            wait=lambda state: _pause_s(state, first_pause_s),
            # When the time is up, return the last result instead of raising.
            retry_error_callback=_last_result,
        )
        outcome: DeliveryResult = await retrying(_post, client, url, content)
        tries = int(retrying.statistics.get("attempt_number", 1))
    return DeliveryResult(outcome.delivered, outcome.status, outcome.error, tries=tries)


async def _post(client: Any, url: str, content: bytes) -> DeliveryResult:
    import httpx2

    try:
        async with asyncio.timeout(TRY_S), client.stream("POST", url, content=content, headers=_JSON) as answer:
            if answer.is_success:
                return DeliveryResult(delivered=True, status=answer.status_code)

            body = b""
            async for piece in answer.aiter_bytes():
                body += piece
                if len(body) >= _EXCERPT_BYTES:
                    break

            # The three codes are Request Timeout, Too Early and Too Many Requests.
            is_transient = answer.status_code >= 500 or answer.status_code in {408, 425, 429}
            excerpt = body[:_EXCERPT_BYTES].decode("utf-8", "replace")
            return DeliveryResult(
                delivered=False,
                status=answer.status_code,
                error=excerpt,
                is_retryable=is_transient,
                wait_s=_parse_retry_after(answer.headers.get("retry-after", "")),
            )
    except (httpx2.HTTPError, OSError, TimeoutError) as error:
        return DeliveryResult(delivered=False, error=str(error) or type(error).__name__, is_retryable=True)
    except (httpx2.InvalidURL, UnicodeError, ValueError) as error:
        return DeliveryResult(delivered=False, error=f"invalid URL ({type(error).__name__})")


def _pause_s(state: "RetryCallState", first_s: float) -> float:
    """Back off exponentially, or longer if Retry-After asks for it."""
    backoff_s = first_s * 2.0 ** min(state.attempt_number - 1, 10)
    return min(LONGEST_PAUSE_S, max(_last_result(state).wait_s, backoff_s))


def _last_result(state: "RetryCallState") -> DeliveryResult:
    assert state.outcome is not None  # tenacity waits and gives up only after a completed try
    result: DeliveryResult = state.outcome.result()
    return result


def _parse_retry_after(text: str) -> float:
    """Parse a Retry-After header. A date, or a number of more than five digits, gives 0."""
    return float(text) if text.isascii() and text.isdigit() and len(text) < 6 else 0.0


def _scheme(url: str) -> str | None:
    try:
        parts = urlsplit(url)
    except ValueError:
        return None
    return parts.scheme if parts.scheme in {"http", "https"} and parts.hostname else None
