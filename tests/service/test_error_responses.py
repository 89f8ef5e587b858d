"""Error responses have the status, headers and body that the OpenAPI document declares."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import jsonschema
import pytest

from fedsim.metrics.event_json import event_to_json
from fedsim.service.access_control import AccessRules, RequestLimits
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import Client, run_started

pytestmark = pytest.mark.slow

JSON = {"content-type": "application/json"}
OURS = {"authorization": "Bearer one"}
WRONG = {"authorization": "Bearer no"}


@dataclass
class ErrorCase:
    """A request that fails: the expected status, the operation in the OpenAPI document, and the request's details."""

    status: int
    about: str
    at: str = ""
    method: str = ""
    content: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    writes: bool = True


EVENTS = "POST /api/events"
ERROR_CASES = [
    ErrorCase(400, "GET /api/runs", headers={"host": "evil.example"}),
    ErrorCase(400, EVENTS, content=b"["),
    ErrorCase(400, EVENTS, content=b"\xff"),
    ErrorCase(400, EVENTS, content=b"[\0]"),
    ErrorCase(401, "GET /api/runs", headers=WRONG),
    ErrorCase(401, "GET /api/runs/{run}/stream", headers=WRONG),
    ErrorCase(401, "GET /metrics", headers=WRONG),
    ErrorCase(403, EVENTS, content=f"[{event_to_json(run_started('a'))}]".encode()),
    ErrorCase(404, "GET /api/runs/{run}"),
    ErrorCase(404, "GET /api/runs/{run}/scenario"),
    ErrorCase(404, "GET /api/runs/{run}/rounds.csv"),
    ErrorCase(404, "GET /api/runs/{run}/stream"),
    ErrorCase(404, "GET /api/compare", at="/api/compare?run=none"),
    ErrorCase(405, "GET /api/runs", method="DELETE"),
    ErrorCase(405, "GET /api/stream", method="POST"),
    ErrorCase(405, "GET /metrics", method="PUT"),
    ErrorCase(405, "GET /healthz", method="POST"),
    ErrorCase(405, EVENTS, method="GET"),
    ErrorCase(413, EVENTS, content=b"[" + b"[]," * 10_000),
    ErrorCase(413, EVENTS, content=b" " * 200_001),
    ErrorCase(413, "GET /healthz", content=b" " * 200_001),
    ErrorCase(414, "GET /api/runs", at=f"/api/runs?text={'x' * 9_000}"),
    ErrorCase(414, "GET /healthz", at=f"/healthz?{'x' * 9_000}"),
    ErrorCase(422, "GET /api/runs", at="/api/runs?limit=0"),
    ErrorCase(422, "GET /api/compare"),
    ErrorCase(422, EVENTS, content=b"[{}]"),
    ErrorCase(422, EVENTS),
    ErrorCase(503, EVENTS, content=b"[]", writes=False),
]


def _client(store: Store, *, writes: bool = True) -> Client:
    return Client(
        create_app(store, AccessRules("one", ("lab",), RequestLimits(body_bytes=200_000)), writes=writes), "lab"
    )


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[bool, Client]]:
    """Clients of a writable (True) and a read-only (False) service, whose store holds one local run."""
    with Store(tmp_path_factory.mktemp("errors") / "fedsim.db") as store:
        store.write([run_started("a")])
        yield {writes: _client(store, writes=writes) for writes in (True, False)}


@pytest.fixture(scope="module")
def document(clients: dict[bool, Client]) -> dict[str, Any]:
    return dict(clients[True].get("/openapi.json", headers=OURS).json())


@pytest.mark.parametrize("case", ERROR_CASES, ids=lambda one: f"{one.status} {one.method} {one.about}")
def test_error_response_matches_the_openapi_document(
    clients: dict[bool, Client], case: ErrorCase, document: dict[str, Any]
) -> None:
    method, path = case.about.split()
    headers = {**OURS, **(JSON if case.content else {}), **case.headers}
    at = case.at or path.replace("{run}", "none")
    client = clients[case.writes]
    answer = client.request(case.method or method, at, content=case.content, headers=headers)
    assert answer.status_code == case.status

    declared = document["paths"][path][method.lower()]["responses"][str(case.status)]
    assert set(declared.get("headers", {})) <= set(answer.headers)
    schema = declared["content"][answer.headers["content-type"]]["schema"]
    jsonschema.validate(answer.json(), {**schema, "components": document["components"]})


def test_head_is_405_with_the_allowed_methods(clients: dict[bool, Client], document: dict[str, Any]) -> None:
    client = clients[True]
    for path, methods in document["paths"].items():
        answer = client.request("HEAD", path, headers=OURS)
        assert answer.status_code == 405
        assert {method.upper() for method in methods} == set(answer.headers["allow"].split(", "))
        assert all("405" in operation["responses"] for operation in methods.values())
