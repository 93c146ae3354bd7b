"""Puts the admin app together: open probes and metrics, and the JSON API and the dashboard behind a guard."""

import re
import sys
from collections.abc import Callable
from functools import partial

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.routing import Mount, Route, Router
from starlette.types import Receive, Scope, Send

from casty_trio._base.logs import Log, library_logger
from casty_trio._base.validation import check_flag, import_extra, refuse
from casty_trio.errors import CastyError, RequestRefusedError, SettingsError
from casty_trio.web._admin.context import Admin, Observed
from casty_trio.web._admin.guard import Guard
from casty_trio.web._admin.json_api import api_routes
from casty_trio.web._admin.login import Login
from casty_trio.web._admin.security_headers import AddHeaders
from casty_trio.web._admin.tokens import Tokens

log: Log = library_logger("web")


def admin_app(
    system: Observed | Callable[[], Observed | None] | None = None,
    *,
    token: str | None = None,
    protected: bool = False,
    actions: bool = False,
    is_ready: Callable[[], bool] | None = None,
) -> Starlette:
    """Create an ASGI app with probes, metrics, a JSON API and the dashboard. It needs the extra ``admin``.

    ``/live``, ``/ready`` and ``/metrics`` are open to everybody. The other routes need a token, also on loopback. See
    [the routes](../metrics.md#the-admin-app).

    Parameters:
        system: the node or client, or a function that returns it, or None while there is none. By default, the app takes it
            from the state that the lifespan of your app yields.
        token: a random string of at least 16 characters. Programs send it as a bearer token, and browsers log in with it.
            By default, all workers and nodes with the same store or secret generate the same token. ``casty-trio
            login-link`` prints a link with it. So does the app when it refuses a request, if it runs in a terminal.
        protected: whether your program or a proxy checks the users, so that the app generates no token. Dependencies of
            FastAPI do not apply to a mounted app; middleware does.
        actions: whether users may retry and discard messages, resume and cancel workflows, and drain and down nodes.
        is_ready: a further condition for ``/ready``.

    Raises:
        SettingsError: an argument is not allowed, or the extra is not installed.

    Examples:
        ```python
        app = FastAPI(lifespan=lifespan)  # it yields {"system": system}
        app.mount("/admin", web.admin_app())
        ```
    """
    import_extra("admin", "prometheus_client")
    import_extra("admin", "jinja2")
    # `casty_trio.web` works without this extra, so these imports cannot be at the top.
    from casty_trio.web._admin.probes_and_metrics import probe_routes
    from casty_trio.web._dashboard.routes import dashboard_routes, explain_wrong_address

    if not (system is None or isinstance(system, Observed) or callable(system)):
        refuse("system", system, "a ClusteredActorSystem, a ClusterClient, or a function that returns one")
    check_flag("protected", protected)
    check_flag("actions", actions)
    if is_ready is not None and not callable(is_ready):
        refuse("is_ready", is_ready, "a function that returns a bool")
    admin = Admin(system, actions)
    tokens = Tokens(token)
    login = None if protected and token is None else Login(admin, tokens)
    routes = probe_routes(admin, is_ready)
    if login is not None:
        routes.append(Route("/login", login.log_in, methods=["POST"]))
        routes.append(Route("/logout", login.log_out, methods=["POST"]))
        if isinstance(system, Observed) and tokens.of_cluster(system):
            tokens.invite(system, "<its address>/", log.warning, sys.stderr)  # only a request reveals the address
    # The page for a wrong address names the system and the node, so its handler lies behind the guard.
    handlers = dict.fromkeys((404, 405), partial(explain_wrong_address, admin))
    middleware = [Middleware(Guard, login=login, actions=actions), Middleware(ExceptionMiddleware, handlers=handlers)]
    guarded = _RelativeRouter([*api_routes(admin), *dashboard_routes(admin)], redirect_slashes=False)
    routes.append(Mount("", guarded, middleware=middleware))
    app = Starlette(routes=routes, middleware=[Middleware(AddHeaders)], exception_handlers={CastyError: _explain})
    app.state.tokens = tokens  # ``node --http`` prints the link at its start
    return app


class _RelativeRouter(Router):
    """Removes a trailing slash by a relative redirect. Starlette's absolute one would lose the prefix of a proxy."""

    async def not_found(self, scope: Scope, receive: Receive, send: Send) -> None:
        last_segment = re.search(r"/([a-z-]+)/\Z", scope["path"])
        if last_segment is None or scope["type"] != "http":
            await super().not_found(scope, receive, send)
            return
        query = scope["query_string"].decode("latin-1")
        await RedirectResponse(f"../{last_segment[1]}" + (f"?{query}" if query else ""))(scope, receive, send)


async def _explain(request: Request, error: Exception) -> Response:
    """Turn an error of the inspector into a response. Only authorised requests get here, so it may show details."""
    status = 400 if isinstance(error, SettingsError) else 409 if isinstance(error, RequestRefusedError) else 503
    return PlainTextResponse(". ".join([str(error), *getattr(error, "__notes__", ())]), status)
