"""The dashboard's static files are complete and use no inline or external resources."""

import hashlib
import json
import re
from importlib.resources import files

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

from zrun.dashboard.pages import OPEN_PATHS, dashboard_router, served_files

STATIC = {entry.name: entry.read_text() for entry in (files("zrun.dashboard") / "static").iterdir()}
VENDOR = {entry.name: entry.read_bytes() for entry in (files("zrun.dashboard") / "vendor").iterdir()}
SCRIPTS = sorted(name for name in STATIC if name.endswith(".js"))
PAGES = sorted(name for name in STATIC if name.endswith(".html"))


@pytest.fixture(scope="module")
def client() -> TestClient:
    app = FastAPI()
    app.include_router(dashboard_router())
    return TestClient(app)


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/", "text/html"),
        ("/login", "text/html"),
        ("/assets/page.css", "text/css"),
        ("/assets/main.js", "text/javascript"),
        ("/assets/vendor/preact.js", "text/javascript"),
    ],
)
def test_each_file_has_its_type(client: TestClient, path: str, kind: str) -> None:
    answer = client.get(path)
    assert answer.status_code == 200
    assert answer.headers["content-type"].startswith(kind)
    assert client.head(path).status_code == 200


@pytest.mark.parametrize("path", ["/assets/", "/assets/nothing.js", "/assets/../pages.py", "/assets/%2e%2e/pages.py"])
def test_nothing_else_is_served(client: TestClient, path: str) -> None:
    assert client.get(path).status_code == 404


def test_only_the_login_pages_files_are_public() -> None:
    asked = set(re.findall(r'(?:src|href)="(/[^"]+)"', STATIC["login.html"]))
    assert asked == OPEN_PATHS - {"/login"}
    assert "import " not in STATIC["login.js"]


@pytest.mark.parametrize("name", PAGES)
def test_pages_hold_nothing_that_the_policy_forbids(name: str) -> None:
    text = STATIC[name]
    assert re.findall(r"<script(?![^>]*\bsrc=)", text) == []
    assert re.findall(r"<style|\sstyle=|\son\w+=", text) == []


@pytest.mark.parametrize("name", sorted(STATIC))
def test_no_resource_is_loaded_from_another_origin(name: str) -> None:
    found = re.findall(r"(?:https?:)?//[a-z][\w.-]+\.[a-z]{2,}[^\s\"')]*", STATIC[name])
    assert [url for url in found if "www.w3.org" not in url] == []


@pytest.mark.parametrize("name", SCRIPTS)
def test_every_imported_module_exists(name: str) -> None:
    for wanted in re.findall(r'from "\./([^"]+)"', STATIC[name]):
        assert wanted in served_files()


@pytest.mark.parametrize("name", SCRIPTS)
def test_scripts_never_insert_text_as_markup(name: str) -> None:
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(|new Function", STATIC[name])


@pytest.mark.parametrize("name", SCRIPTS)
def test_scripts_stay_short(name: str) -> None:
    assert STATIC[name].count("\n") <= 160


def test_vendored_libraries_are_what_their_digests_say_and_weigh_at_most_100_kb() -> None:
    told = json.loads(VENDOR["VENDOR.json"])
    assert set(told) == set(VENDOR) - {"VENDOR.json", "LICENSES.txt"}
    for name, facts in told.items():
        assert hashlib.sha256(VENDOR[name]).hexdigest() == facts["sha256"], f"{name}: run deploy/vendor.py"
        assert facts["package"] in VENDOR["LICENSES.txt"].decode()
    assert sum(map(len, VENDOR.values())) <= 100_000


def test_a_browser_fetches_all_modules_at_once_and_none_twice(client: TestClient) -> None:
    page = client.get("/").text
    asked = set(re.findall(r'modulepreload" href="/assets/([^"]+)"', page))
    modules = {name for name in served_files() if name.endswith(".js")} - {"login.js", "vendor/uplot.js"}
    assert asked == modules
    first = client.get("/assets/main.js")
    assert client.get("/assets/main.js", headers={"if-none-match": first.headers["etag"]}).status_code == 304
