"""Fuzz the API with Schemathesis: no response is a server error, and each matches the OpenAPI document."""

import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from fedsim.service.access_control import AccessRules
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import evaluated, round_done, run_started

pytestmark = pytest.mark.slow

STREAM_SUFFIX = "/stream"
AS_DECLARED = [
    status_code_conformance, content_type_conformance, response_headers_conformance, response_schema_conformance,
]  # fmt: skip
OPERATIONS = [
    "GET /api/changes", "GET /api/charts", "GET /api/compare", "GET /api/export", "GET /api/groups",
    "GET /api/groups/charts", "GET /api/groups/curves", "GET /api/groups/styles",
    "GET /api/runs", "GET /api/runs/{run}", "GET /api/runs/{run}/charts", "GET /api/runs/{run}/client-scores",
    "GET /api/runs/{run}/clients", "GET /api/runs/{run}/export", "GET /api/runs/{run}/graph",
    "GET /api/runs/{run}/notices", "GET /api/runs/{run}/participation", "GET /api/runs/{run}/rounds",
    "GET /api/runs/{run}/rounds.csv", "GET /api/runs/{run}/scenario", "GET /api/runs/{run}/series", "GET /api/table",
    "GET /api/target", "GET /api/trials", "GET /api/tuning", "GET /api/tuning/{study}", "GET /api/verdicts",
    "GET /healthz", "GET /metrics",
    "POST /api/deletions", "POST /api/events", "POST /api/heartbeats", "POST /api/plans", "POST /api/tags",
]  # fmt: skip


WITHOUT_INVALID_INPUTS = {
    "GET /api/runs/{run}", "GET /api/runs/{run}/rounds.csv", "GET /api/runs/{run}/scenario", "GET /healthz",
    "GET /metrics", "GET /api/runs/{run}/client-scores", "GET /api/runs/{run}/graph", "GET /api/trials",
    "GET /api/changes", "GET /api/tuning", "GET /api/tuning/{study}",
}  # fmt: skip
"""These operations take no input or accept any text, so no request can violate their schema."""
VALID, INVALID = schemathesis.GenerationMode.POSITIVE, schemathesis.GenerationMode.NEGATIVE
WITH_MOST_INPUTS = {"POST /api/events", "GET /api/compare", "GET /api/runs/{run}/series"}
CASES = [
    *((one, VALID) for one in OPERATIONS),
    *(
        pytest.param(one, INVALID, marks=() if one in WITH_MOST_INPUTS else pytest.mark.full)
        for one in OPERATIONS
        if one not in WITHOUT_INVALID_INPUTS
    ),
]


@pytest.fixture
def operations(store: Store) -> dict[str, schemathesis.schemas.APIOperation]:
    store.write([run_started("a"), evaluated("a", 0, 0.1), round_done("a", 1)])
    app = create_app(store, AccessRules(hosts=("testserver",)))
    found = [result.ok() for result in schemathesis.openapi.from_asgi("/openapi.json", app).get_all_operations()]
    return {one.label: one for one in found if not one.path.endswith(STREAM_SUFFIX)}


def test_every_operation_is_fuzzed(operations: dict[str, schemathesis.schemas.APIOperation]) -> None:
    assert sorted(operations) == OPERATIONS


@pytest.mark.parametrize("examples", [5, pytest.param(25, marks=pytest.mark.full)])
@pytest.mark.parametrize(("label", "mode"), CASES)
def test_responses_match_the_openapi_document(
    operations: dict[str, schemathesis.schemas.APIOperation],
    label: str,
    mode: schemathesis.GenerationMode,
    examples: int,
) -> None:
    cases = operations[label].as_strategy(generation_mode=mode)

    @settings(
        max_examples=examples,
        deadline=None,
        database=None,
        derandomize=True,
        phases=[Phase.explicit, Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(case=cases)
    def ask(case: schemathesis.Case) -> None:
        case.call_and_validate(checks=[not_a_server_error, *AS_DECLARED])

    ask()
