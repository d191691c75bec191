"""Serves the dashboard's static files. The dashboard itself is an ordinary client of the JSON API.

There is no build step. Files are served unchanged, except for preload links that let browsers fetch all modules at
once.
"""

import hashlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import Response

if TYPE_CHECKING:
    from fastapi import APIRouter

_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
}
_PAGES: Final = {"/": "page.html", "/login": "login.html"}
_PREFIX: Final = "/assets/"
_CLASSIC_SCRIPTS: Final = frozenset({"login.js", "vendor/uplot.js"})
"""Scripts that are not preloaded as modules."""
_PRELOAD_PLACEHOLDER: Final = b"<!-- modules -->"
OPEN_PATHS: Final = frozenset({"/login", *(_PREFIX + name for name in ("page.css", "login.js"))})
"""Files needed before login. They contain nothing secret."""


def dashboard_router() -> "APIRouter":
    """Return the routes of `/`, `/login` and `/assets/`. A requested name is looked up in memory, never on disk."""
    from fastapi import APIRouter  # slow, and the coordinator needs OPEN_PATHS first

    contents = served_files()
    modules = sorted(name for name in contents if name.endswith(".js") and name not in _CLASSIC_SCRIPTS)
    links = "\n  ".join(f'<link rel="modulepreload" href="{_PREFIX}{name}">' for name in modules)
    contents["page.html"] = contents["page.html"].replace(_PRELOAD_PLACEHOLDER, links.encode())

    router = APIRouter(include_in_schema=False)
    for path, name in _PAGES.items():
        router.add_api_route(path, _make_endpoint(contents.pop(name), name), methods=["GET", "HEAD"])
    for name, content in contents.items():
        router.add_api_route(_PREFIX + name, _make_endpoint(content, name), methods=["GET", "HEAD"])
    return router


def served_files() -> dict[str, bytes]:
    """Return the content of each file, by its name below /assets/."""
    from importlib.resources import files

    package = files("zrun.dashboard")
    own = {entry.name: entry.read_bytes() for entry in (package / "static").iterdir()}
    vendored = {f"vendor/{entry.name}": entry.read_bytes() for entry in (package / "vendor").iterdir()}
    return {name: content for name, content in {**own, **vendored}.items() if name.rpartition(".")[2] in _TYPES}


def _make_endpoint(content: bytes, name: str) -> Callable[[Request], Awaitable[Response]]:
    """Return an endpoint for one file, with ETag revalidation. Older FastAPI would not await a callable object."""
    headers = {"cache-control": "no-cache", "etag": f'"{hashlib.sha256(content).hexdigest()[:20]}"'}
    media_type = _TYPES[name.rpartition(".")[2]]

    async def static_file(request: Request) -> Response:
        if request.headers.get("if-none-match") == headers["etag"]:
            return Response(status_code=304, headers=headers)
        return Response(content, media_type=media_type, headers=headers)

    return static_file
