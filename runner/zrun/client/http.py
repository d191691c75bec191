"""HTTP client for the coordinator's API. Converts error responses to zrun exceptions.

Only commands that contact a live coordinator import this module.

Usually there is one coordinator. If several share a journal, only their *leader* serves. The others, its *followers*,
answer with a *referral*: status 503, with the leader's address in a header.
"""

import json
import os
import pwd
import time
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from itertools import count
from typing import Any, Final, Self
from urllib.parse import quote, urlencode

from zrun.client.transport import NotSentError, Response, TransportError, open_transport
from zrun.core.auth.leader import LEADER_HEADER, LeaderLocator
from zrun.core.errors import NotAllowedError, NotFoundError, UnreachableError, UsageError, ZrunError

TAKEOVER_S: Final = 8.0
"""How long to wait for a follower coordinator to take over."""
RETRY_DELAY_S: Final = 0.2
_JOBS_PER_PAGE: Final = 200

_Outcome = Response | TransportError


class Client:
    """Client for one coordinator, or for the leader among comma-separated URLs.

    Every request may raise UnreachableError, NotAllowedError, NotFoundError or UsageError, or ZrunError for a server
    error.
    """

    def __init__(self, address: str, token: str, *, timeout_s: float = 5.0) -> None:
        self._addresses = address
        self._locator = LeaderLocator()
        """Chooses the address to try: `now` returns it, and `failed` moves on to another."""
        self.token = token
        self._timeout_s = timeout_s
        self._connect()

    def _connect(self) -> None:
        """Create a transport for the address to try next."""
        try:
            self.address = self._locator.now(self._addresses).rstrip("/")
        except ValueError:
            # `open_transport` rejects the empty address with a UsageError.
            self.address = ""
        self._http = open_transport(self.address, self._timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._http.close()

    @property
    def dashboard_login_url(self) -> str:
        """The dashboard's login URL. The token is in the fragment, so it never reaches a server log."""
        return f"{self.address}/login#token={self.token}" if self.token else self.address

    def call(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, Any] | None = None,
        body: Any = None,
        headers: Mapping[str, str] | None = None,
    ) -> Any:
        """Send a request and return the decoded JSON, or the text of a non-JSON response."""
        texts = {key: _to_text(value) for key, value in (params or {}).items() if value is not None}
        query = urlencode(texts, errors="surrogateescape")  # an argument may not be valid UTF-8
        target = f"{path}?{query}" if query else path
        content = None if body is None else json.dumps(body)  # ASCII: environment values may not be valid UTF-8
        all_headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        if body is not None:
            all_headers["content-type"] = "application/json"
        all_headers |= headers or {}

        try:
            answer = self._send_with_failover(method, lambda: self._http.request(method, target, all_headers, content))
        except TimeoutError as error:
            raise UnreachableError(f"the request to the coordinator at {self.address} timed out") from error
        except TransportError as error:
            raise UnreachableError(f"no coordinator answers at {self.address} ({error})") from error

        if HTTPStatus.OK <= answer.status < HTTPStatus.MULTIPLE_CHOICES:
            return json.loads(answer.text) if "json" in answer.headers.get("content-type", "") else answer.text
        raise self._to_exception(answer)

    def _send_with_failover(self, method: str, request: Callable[[], Response]) -> Response:
        """Send a request, failing over to the next address or to the leader that a follower names.

        A request is repeated only if it changes nothing, or cannot have been processed. With several addresses, retries
        last for TAKEOVER_S. The first referral to a leader is always followed.
        """
        deadline = time.monotonic() + (TAKEOVER_S if "," in self._addresses else 0.0)
        outcomes = [_try(method, request)]

        def should_retry(outcome: _Outcome) -> bool:
            in_time = time.monotonic() < deadline
            if _leader_in(outcome):
                is_first_referral = not any(map(_leader_in, outcomes[:-1]))
                return is_first_referral or in_time
            return isinstance(outcome, Exception) and in_time

        def try_elsewhere() -> _Outcome:
            self._locator.failed(_leader_in(outcomes[-1]))  # without a leader, the next address
            self._http.close()
            self._connect()
            outcomes.append(_try(method, request))
            return outcomes[-1]

        if should_retry(outcomes[0]):
            from tenacity import Retrying, retry_if_result  # only now, to keep commands such as `zrun status` fast

            # Repeat `try_elsewhere` while `should_retry` holds for its outcome. A referral is followed without a pause.
            retrying = Retrying(
                retry=retry_if_result(should_retry),
                wait=lambda _: 0.0 if _leader_in(outcomes[-1]) else RETRY_DELAY_S,
            )
            retrying(try_elsewhere)
        if isinstance(outcomes[-1], Exception):
            raise outcomes[-1]
        return outcomes[-1]

    def _to_exception(self, answer: Response) -> ZrunError:
        text, hint = _parse_error(answer)
        match answer.status:
            case 403:
                return NotAllowedError(text, hint)
            case 401 | 429:  # 429 follows too many invalid tokens
                problem = "does not accept the token" if self.token else "needs a token, and none was given"
                return NotAllowedError(
                    f"the coordinator at {self.address} {problem}",
                    "set ZRUN_TOKEN or ZRUN_TOKEN_FILE; `zrun token` prints a run's token",
                )
            case 404:
                return NotFoundError(text, hint)
            case code if code < 500:
                return UsageError(text, hint)
            case code:
                return ZrunError(f"the coordinator at {self.address} failed ({code}): {text}", hint)

    def healthy(self) -> bool:
        try:
            self.call("GET", "/healthz")
        except ZrunError:
            return False
        return True

    def jobs(self, **filters: str | None) -> list[dict[str, Any]]:
        """Return all jobs that pass the `filters` of GET /api/jobs, newest first."""
        return list(self.iter_jobs(**filters))

    def iter_jobs(self, **filters: str | None) -> Iterator[dict[str, Any]]:
        """Like `jobs`, but request each page only when it is reached."""
        seen: set[str] = set()
        for skip in count(0, _JOBS_PER_PAGE):
            page = self.call("GET", "/api/jobs", params={"limit": _JOBS_PER_PAGE, "skip": skip, **filters})
            # A submission between two requests shifts the pages, so that a job comes twice.
            yield from (job for job in page["jobs"] if job["job"] not in seen)
            seen.update(job["job"] for job in page["jobs"])
            if len(page["jobs"]) < _JOBS_PER_PAGE:
                return

    def status(self, job: str) -> dict[str, Any]:
        status: dict[str, Any] = self.call("GET", f"/api/jobs/{quote(job, safe='')}")
        return status

    def read(self, job: str, what: str, **params: Any) -> Any:
        """GET a resource of a job: logs, incidents, stacks, checkpoints, events or batches."""
        return self.call("GET", f"/api/jobs/{quote(job, safe='')}/{what}", params=params)

    def send_command(self, job: str, what: str, body: dict[str, Any] | None = None, *, by: str = "") -> Any:
        """POST a command to a job: stop, restart, resume, save, preempt or stacks.

        `by` names the requester in the job's reason. The default is this process's user.
        """
        headers = {"Zrun-Requested-By": quote(by or _user_name())}
        return self.call("POST", f"/api/jobs/{quote(job, safe='')}/{what}", body=body or {}, headers=headers)

    def submit(self, body: dict[str, Any]) -> dict[str, Any]:
        response: dict[str, Any] = self.call("POST", "/api/jobs", body=body)
        return response


def _try(method: str, request: Callable[[], Response]) -> _Outcome:
    """Return the response, or the error if the request is safe to repeat."""
    try:
        return request()
    except TransportError as error:
        if method == "GET" or isinstance(error, NotSentError):
            return error
        raise


def _leader_in(outcome: _Outcome) -> str:
    """Return the address to which a follower refers; "" for any other outcome."""
    if isinstance(outcome, Exception) or outcome.status != HTTPStatus.SERVICE_UNAVAILABLE:
        return ""
    return outcome.headers.get(LEADER_HEADER, "")


def _user_name() -> str:
    try:
        return f"user {pwd.getpwuid(os.getuid()).pw_name}"
    except KeyError:  # a container may run under an id without a name
        return f"user {os.getuid()}"


def _to_text(value: Any) -> str:
    return json.dumps(value) if isinstance(value, bool) else str(value)


def _parse_error(answer: Response) -> tuple[str, str]:
    """Return the message and hint of an error response, which may come from a proxy."""
    try:
        value = json.loads(answer.text)
    except ValueError:
        value = None
    if isinstance(value, dict) and "error" in value:
        return str(value["error"]), str(value.get("hint") or "")
    return answer.text[:500] or answer.reason, ""
