"""Puts the admin app together: open probes and metrics, and the JSON API and the dashboard behind a guard."""

from __future__ import annotations

from collections.abc import Callable

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.routing import BaseRoute, Mount, Route

from casty_trio.validation import check_flag, import_extra, refuse
from casty_trio.web.admin.context import Admin, Observed
from casty_trio.web.admin.guard import Guard
from casty_trio.web.admin.headers import AddHeaders
from casty_trio.web.admin.login import Login


def admin_app(
    system: Observed | Callable[[], Observed | None] | None = None,
    *,
    token: str | None = None,
    protected: bool = False,
    actions: bool = False,
) -> Starlette:
    """Create an ASGI app with probes, metrics, a JSON API and the dashboard. It needs ``casty-trio[admin]``."""
    if not (system is None or isinstance(system, Observed) or callable(system)):
        refuse("system", system, "a ClusteredActorSystem, a ClusterClient, or a function that returns one")
    check_flag("protected", protected)
    check_flag("actions", actions)
    admin, login = Admin(system, actions), None if token is None else Login(token)
    routes: list[BaseRoute] = [] if login is None else [Route("/login", login.log_in, methods=["POST"])]
    guard = Middleware(Guard, login=login, protected=protected, actions=actions)
    routes.append(Mount("", routes=_guarded_routes(admin), middleware=[guard]))
    return Starlette(routes=routes, middleware=[Middleware(AddHeaders)])


def _guarded_routes(admin: Admin) -> list[BaseRoute]:
    import_extra("admin", "jinja2")
    from casty_trio.web.dashboard.routes import dashboard_routes  # `casty_trio.web` works without this extra

    return dashboard_routes(admin)
