"""Converts the errors of object store clients to OSErrors with hints.

Errors are recognized by S3 code or by class name, so no client library is imported.
"""

import errno
import sys
from collections.abc import Iterator
from typing import Any, Final

from zrun.core.errors import StoreError
from zrun.core.storage.path import ObjectPath

# For the hints: the settings that the user should check, by URL scheme.
_ENDPOINT: Final = {
    "s3": "AWS_ENDPOINT_URL and AWS_REGION",
    "gs": "STORAGE_EMULATOR_HOST, if it is set",
}
_CREDENTIALS: Final = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (names under `secrets`), AWS_PROFILE in `env`, or a role",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS in `env`, `gcloud auth application-default login`, or a service account",
}

# The error codes, HTTP statuses and names of exception classes that indicate each kind of problem.
_NO_BUCKET: Final = {"NoSuchBucket"}
_WRONG_KEYS: Final = {
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "InvalidToken",
    "ExpiredToken",
    "TokenRefreshRequired",
    "AuthFailure",
    "InvalidClientTokenId",
    "RequestTimeTooSkewed",
    "AuthorizationHeaderMalformed",
}
_NO_KEYS: Final = {
    "NoCredentialsError",
    "PartialCredentialsError",
    "CredentialRetrievalError",
    "DefaultCredentialsError",
    "TokenRetrievalError",
    "UnauthorizedSSOTokenError",
    "SSOTokenLoadError",
    "ProfileNotFound",
    "RefreshError",
}
_NOT_ALLOWED: Final = {"AccessDenied", "AllAccessDisabled", "AccountProblem", "Forbidden", "403"}
_PLAIN: Final = (object, BaseException, Exception, OSError)
"""Base classes whose names say nothing about an error."""
UNSUPPORTED: Final = {"NotImplemented", "MethodNotAllowed", "501"}
"""The store does not support the operation."""
_TRANSIENT: Final = {
    "SlowDown",
    "InternalError",
    "ServiceUnavailable",
    "RequestTimeout",
    "OperationAborted",
    "ConditionalRequestConflict",
    "500",
    "502",
    "503",
    "504",
    "Throttling",
    "ThrottlingException",
    "RequestTimeTooSlow",
    "429",
    "EndpointConnectionError",
    "ConnectTimeoutError",
    "ReadTimeoutError",
    "ConnectionClosedError",
    "ConnectionError",
    "HTTPClientError",
    "FSTimeoutError",
    "ClientConnectorError",
    "ClientOSError",
    "ServerDisconnectedError",
    "ClientPayloadError",
    "IncompleteRead",
    "IncompleteReadError",
    "ServerTimeoutError",
    "SSLError",
}


class RefusedError(StoreError):
    """A failed request. `codes` has its error codes and class names, and `passing` says whether it is transient."""

    def __init__(self, message: str, hint: str, codes: frozenset[str], *, passing: bool) -> None:
        super().__init__(message, hint)
        self.codes = codes
        self.passing = passing


def convert_error(error: BaseException, place: ObjectPath) -> OSError:
    """Convert a client's exception. FileNotFoundError and FileExistsError keep their type."""
    codes = frozenset(_codes(error))
    bucket_url = f"s3://{place.bucket}" if place.scheme == "s3a" else f"{place.scheme}://{place.bucket}"
    scheme = {"s3a": "s3", "gcs": "gs"}.get(place.scheme, place.scheme)

    if codes & _NO_BUCKET:
        return RefusedError(
            f"there is no bucket {bucket_url}", "create it, or correct checkpoint.dir", codes, passing=False
        )
    if isinstance(error, FileNotFoundError):
        return FileNotFoundError(errno.ENOENT, "no such object", str(place))
    if isinstance(error, FileExistsError) or "PreconditionFailed" in codes:
        return FileExistsError(errno.EEXIST, "object already exists", str(place))

    detail = _summarize(error)
    credentials_hint = _CREDENTIALS.get(scheme, "see its client's manual")
    if codes & _NO_KEYS:
        return RefusedError(f"no credentials for {bucket_url}: {detail}", credentials_hint, codes, passing=False)
    if codes & _WRONG_KEYS:
        return RefusedError(f"{bucket_url} rejected the credentials: {detail}", credentials_hint, codes, passing=False)

    forbidden = str(error).startswith("Forbidden: ")  # gcsfs raises a plain OSError, with the reason on a second line
    if forbidden:
        detail = " ".join(str(error).splitlines()[1:2])[:300] or detail
    if forbidden or codes & _NOT_ALLOWED or isinstance(error, PermissionError):
        hint = "these credentials need to list, read, write and delete objects there"
        return RefusedError(f"access denied to {place}: {detail}", hint, codes, passing=False)

    is_transient = bool(codes & _TRANSIENT) or isinstance(error, TimeoutError | ConnectionError)
    hint = _ENDPOINT.get(scheme, "its address")
    message = f"request to {place} failed: {detail}"
    return RefusedError(message, f"check the network, {hint}", codes, passing=is_transient)


def make_missing_client_error(scheme: str, module: str) -> StoreError:
    """Return the error for a client library that is not installed."""
    message = f"{scheme}:// needs {module}, which {sys.executable} does not have"
    return StoreError(message, f"pip install {module} in the job's Python environment")


def _codes(error: BaseException) -> Iterator[str]:
    """Yield the class names and error codes of an exception and its causes."""
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        yield from (kind.__name__ for kind in type(cause).__mro__ if kind not in _PLAIN)
        # botocore keeps the codes in a dict. Other clients have them as attributes.
        response: Any = getattr(cause, "response", None)
        if isinstance(response, dict):
            yield str(response.get("Error", {}).get("Code"))
            yield str(response.get("ResponseMetadata", {}).get("HTTPStatusCode"))
        for name in ("code", "status"):
            value = getattr(cause, name, None)
            if isinstance(value, int | str):
                yield str(value)
        cause = cause.__cause__ or cause.__context__


def _summarize(error: BaseException) -> str:
    """Return only the error's first line, since later lines may echo the request."""
    lines = str(error).strip().splitlines()
    return f"{type(error).__name__}: {lines[0][:300]}" if lines else type(error).__name__
