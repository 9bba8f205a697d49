"""The daemon's ASGI application.

`/healthz`, `/readyz` and `/metrics` serve monitoring systems. The HTTP API is under `/api/v1` and
the dashboard under `/`; both come from the table in `api.endpoints`.
"""

from __future__ import annotations

import msgspec
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import choose_encoder
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.metrics import Metrics

from .access.authenticator import Authenticator
from .access.login import login_routes
from .access.middleware import AccessMiddleware, error_response
from .access.pages import get_principal, route
from .access.tokens import Role
from .api.endpoints import APIContext
from .api.lra import LRACoordinatorAPI
from .api.routes import build_routes


def create_app(
    context: APIContext, authenticator: Authenticator, lra: LRACoordinatorAPI | None = None
) -> Starlette:
    """Create the application. The context's coordinator need not be open yet.

    `lra` is the LRA coordinator API, if enabled.
    """
    registry = CollectorRegistry(auto_describe=True)
    registry.register(Metrics(context.coordinator))
    ProcessCollector(registry=registry)

    async def alive(request: Request) -> Response:
        return PlainTextResponse("alive\n")

    async def ready(request: Request) -> Response:
        readiness = await context.health.check()
        status = 200 if readiness.ready else 503
        # Reasons name hosts, databases and roles, so hide them from anonymous clients.
        body = {"ready": readiness.ready} if get_principal(request) is None else readiness
        return Response(msgspec.json.encode(body), status, media_type="application/json")

    async def metrics(request: Request) -> Response:
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(encode(registry), media_type=content_type)

    app = Starlette(
        routes=[
            route("/healthz", alive, role=None),
            route("/readyz", ready, role=None),
            route(
                "/metrics", metrics, role=None if authenticator.config.open_metrics else Role.READER
            ),
            *login_routes(authenticator),
            *(lra.routes() if lra else ()),
            *build_routes(context),
        ],
        middleware=[Middleware(AccessMiddleware, entrance=authenticator)],
        exception_handlers={HTTPException: error_response},
    )
    app.router.redirect_slashes = False  # the redirect's origin is wrong behind a proxy
    _check_root_path(app, authenticator.config.path)
    return app


def _check_root_path(app: Starlette, path: str) -> None:
    """Reject a root path that collides with a route.

    With such a path, the daemon could not tell whether a proxy had already stripped it.
    """
    top_level = {str(getattr(app_route, "path", "")).split("/")[1] for app_route in app.routes}
    if path and path.split("/")[1] in top_level:
        raise ConfigurationError(
            f"serve.path is {path!r}, and the daemon has a page there: choose another, such as "
            "'/syncpoint'"
        )
