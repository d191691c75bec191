"""Adds response models, the error format and the authentication scheme to the OpenAPI document."""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

from fastapi import FastAPI
from fastapi.routing import APIRoute
from pydantic import BaseModel, ConfigDict, TypeAdapter
from typing_extensions import is_typeddict

from zrun.coordinator.api import responses
from zrun.coordinator.server.auth import OPEN_PATHS
from zrun.decisions.views import schema

_REFERENCE: Final = "#/components/schemas/{model}"


class RequestBody(BaseModel):
    model_config = ConfigDict(extra="forbid")


class DocumentedRoute(APIRoute):
    """Publishes a handler's TypedDict as its response model without enforcing it at run time.

    FastAPI would drop undeclared keys and answer 500 to an unexpected value. Responses include data from agents and
    from files of other releases, and a status must stay readable whatever those contain. mypy and the tests check the
    models instead. Serializing as a plain dictionary still turns NaN into null.
    """

    def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        model: Any = endpoint.__annotations__.get("return")
        if is_typeddict(model):
            success = {options.get("status_code") or 200: {"content": _json_content(model)}}
            options["responses"] = success | (options.get("responses") or {})
            options["response_model"] = dict[str, Any]
        super().__init__(path, endpoint, **options)


class DocumentedApp(FastAPI):
    """Documents what FastAPI cannot see on a route: the auth middleware and the exception handlers."""

    def openapi(self) -> dict[str, Any]:
        document = super().openapi()
        components = document["components"]
        components["securitySchemes"] = {
            "token": {"type": "http", "scheme": "bearer", "description": "A token printed by `zrun token`."}
        }
        components["schemas"] |= _build_model_schemas()
        for unused in ("HTTPValidationError", "ValidationError"):  # errors.py replaces FastAPI's format for 422
            components["schemas"].pop(unused, None)

        error = _json_content(responses.ErrorResponse)
        for path, operations in document["paths"].items():
            for operation in operations.values():
                operation["security"] = [] if path in OPEN_PATHS else [{"token": []}]
                operation["responses"].pop("422", None)
                operation["responses"]["default"] = {"description": "The request failed.", "content": error}
        return document


def _json_content(model: type) -> dict[str, Any]:
    return {"application/json": {"schema": {"$ref": _REFERENCE.format(model=model.__name__)}}}


@cache
def _build_model_schemas() -> dict[str, Any]:
    """Build the schemas on first use. Passing the models to FastAPI would build them during every job launch."""
    names = vars(schema) | vars(responses)
    models = [value for name, value in names.items() if is_typeddict(value) and not name.startswith("_")]
    _, combined = TypeAdapter.json_schemas(
        [(model, "serialization", TypeAdapter(model)) for model in models], ref_template=_REFERENCE
    )
    return dict(combined["$defs"])
