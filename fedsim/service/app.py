"""The FastAPI application: dashboard, REST API, health check and Prometheus metrics, behind access control."""

from __future__ import annotations

from fastapi import FastAPI, HTTPException, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, PlainTextResponse
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

from fedsim.service.access_control import AccessMiddleware, AccessRules
from fedsim.service.api import ServiceState, build_routes
from fedsim.service.assets import ASSETS
from fedsim.service.errors import COMMON_ERRORS, UNAUTHORIZED_ERROR, declare_error_responses_as_json
from fedsim.service.prometheus import format_prometheus_text
from fedsim.service.transfer import build_transfer_routes
from fedsim.store import queries
from fedsim.store.database import Store


def create_app(store: Store, access: AccessRules | None = None, *, writes: bool = True, poll_s: float = 0.5) -> FastAPI:
    """Return the FastAPI application that serves an open results database. The caller must close the database.

    Parameters
    ----------
    store : the run database.
    access : the access rules. By default no token is needed and only loopback host names are served.
    writes : if False, every change is rejected.
    poll_s : the interval in seconds at which streams check the store for changes.
    """
    app = FastAPI(
        title="fedsim",
        description="Live metrics of federated learning simulations.",
        version="1",
        docs_url=None,  # These pages would load scripts from a CDN.
        redoc_url=None,
        redirect_slashes=False,
    )
    app.state.service = ServiceState(store, writes, poll_s)
    app.include_router(build_routes(app.state.service))
    app.include_router(build_transfer_routes(app.state.service))
    _add_dashboard_routes(app)
    _add_monitoring_routes(app, store)

    @app.exception_handler(RequestValidationError)
    async def report_invalid_request(_: Request, error: RequestValidationError) -> Response:
        problems = [
            {"at": ".".join(map(str, problem["loc"]))[:200], "problem": str(problem["msg"])[:500]}
            for problem in error.errors()[:20]
        ]
        is_invalid_json = any(problem["type"] == "json_invalid" for problem in error.errors())
        return JSONResponse({"detail": problems}, 400 if is_invalid_json else 422)

    @app.exception_handler(queries.Unreachable)
    async def report_unavailable_store(_: Request, error: queries.Unreachable) -> Response:
        reason = " ".join(str(getattr(error, "orig", None) or "no answer").split())[:600]
        return JSONResponse({"detail": f"the store is temporarily unavailable: {reason}"}, 503, {"retry-after": "2"})

    app.add_middleware(AccessMiddleware, access=access or AccessRules())
    return app


def _add_dashboard_routes(app: FastAPI) -> None:
    @app.get("/", include_in_schema=False)
    def index(request: Request) -> Response:
        return ASSETS["index.html"].build_response(request)

    @app.get("/static/{name}", include_in_schema=False)
    def static(name: str, request: Request) -> Response:
        if name not in ASSETS:
            raise HTTPException(404)
        return ASSETS[name].build_response(request)


def _add_monitoring_routes(app: FastAPI, store: Store) -> None:
    @app.get("/healthz", responses=COMMON_ERRORS)
    def health() -> dict[str, str]:
        """Return the status `ok` if the results database responds."""
        queries.read_run_list_change_marker(store)
        return {"status": "ok"}

    @app.get(
        "/metrics",
        response_class=PlainTextResponse,
        responses=declare_error_responses_as_json({**COMMON_ERRORS, **UNAUTHORIZED_ERROR}),
    )
    def metrics() -> Response:
        """Return metrics in the Prometheus text format."""
        return Response(format_prometheus_text(store), media_type=CONTENT_TYPE_PLAIN_0_0_4)
