"""Connects the pages of the dashboard with their addresses and templates."""

from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from importlib.resources import files
from typing import Any, Final, cast

import jinja2
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import BaseRoute, Route

from casty_trio._base.env import RealEnv
from casty_trio._node.monitoring import formatting, problem_detection, stored_workflows
from casty_trio._node.system import ClusteredActorSystem
from casty_trio._workflows.handles import bulk_actions
from casty_trio.errors import CastyError, RequestRefusedError, SettingsError
from casty_trio.web._admin.arguments import FILTERS, read_arguments
from casty_trio.web._admin.context import Admin
from casty_trio.web._dashboard import charts, pages, summaries, template_filters

_PAGES: Final = {
    "/": ("overview.html", pages.overview),
    "/type": ("type.html", pages.one_type),
    "/entities": ("entities.html", pages.entities),
    "/entity": ("entity.html", pages.entity),
    "/workflows": ("workflows.html", pages.workflows),
    "/queues": ("queues.html", pages.queues),
    "/schedules": ("schedules.html", pages.schedules),
    "/actors": ("actors.html", pages.actors),
    "/messages": ("messages.html", pages.messages),
    "/store": ("store.html", pages.store),
}
# Each action, and the parameters that it applies. "list", and "prefix" and "after" of a schedule, select the next page.
_ACTIONS: Final[dict[Callable[[pages.Visit], Awaitable[str]], tuple[str, ...]]] = {
    pages.retry: ("number",),
    pages.discard: ("number",),
    pages.drain: ("node",),
    pages.down: ("node",),
    pages.retry_workflow: ("type", "id", "list"),
    pages.resume: ("type", "id", "force", "list"),
    pages.cancel: ("type", "id", "force", "list"),
    pages.retry_all: (*FILTERS, "all", "as_of"),
    pages.resume_all: (*FILTERS, "all", "as_of", "force"),
    pages.cancel_all: (*FILTERS, "all", "as_of"),
    pages.pause_queue: ("name",),
    pages.resume_queue: ("name",),
    pages.set_queue_limits: ("name", "limit", "limit_per_key"),
    pages.reset_queue_limits: ("name",),
    pages.pause_schedule: ("name", "prefix", "after"),
    pages.resume_schedule: ("name", "prefix", "after"),
    pages.trigger_schedule: ("name", "prefix", "after"),
    pages.delete_schedule: ("name", "prefix", "after"),
}
_FILES: Final = {"dashboard.css": "text/css", "dashboard.js": "text/javascript", "logo.svg": "image/svg+xml"}


def dashboard_routes(admin: Admin) -> list[BaseRoute]:
    """Return the routes of the dashboard. They check no login, so mount them behind the middleware `Guard`."""
    dashboard = _Dashboard(admin)
    return [
        *(Route(path, partial(dashboard.show, template, page)) for path, (template, page) in _PAGES.items()),
        *(
            Route(f"/{action.__name__.replace('_', '-')}", partial(dashboard.redirect, action), methods=["POST"])
            for action in _ACTIONS
        ),
        Route("/search", partial(dashboard.redirect, pages.search)),
        Route("/workflows-of-period", partial(dashboard.redirect, pages.workflows_of_period)),
        *(_file_route(name, media_type) for name, media_type in _FILES.items()),
    ]


def _file_route(name: str, media_type: str) -> Route:
    """The route for a static file. It is served from memory, so that a request needs neither the disk nor a thread."""
    content = (files("casty_trio.web._dashboard") / "static" / name).read_bytes()

    async def send(request: Request) -> Response:
        return Response(content, media_type=media_type)

    return Route(f"/static/{name}", send)


@cache
def _templates() -> jinja2.Environment:
    templates = jinja2.Environment(
        loader=jinja2.PackageLoader("casty_trio.web._dashboard"),
        autoescape=True,
        finalize=template_filters.printable,
        undefined=jinja2.StrictUndefined,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    filters = (
        template_filters.ago,
        template_filters.date,
        template_filters.duration,
        template_filters.highlighted,
        template_filters.name,
        template_filters.rate,
        template_filters.size,
        template_filters.until,
    )
    cast("dict[str, object]", templates.filters).update(
        {
            each.__name__: each
            for each in (*filters, formatting.count, formatting.number, formatting.duration_text, formatting.usage_text)
        }
    )
    functions = (
        template_filters.link,
        charts.chart,
        summaries.recent,
        summaries.failures_of,
        summaries.worst_types,
        stored_workflows.total_of,
        bulk_actions.affected_statuses,
        problem_detection.problems_of_actor,
        problem_detection.status_of_queue,
    )
    cast("dict[str, Any]", templates.globals).update(
        {"nothing": template_filters.NOTHING, **{each.__name__: each for each in functions}}
    )
    return templates


class _Dashboard:
    """Renders the pages of the dashboard, and performs its actions. An error becomes a page, too."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._templates = _templates()
        self._env = RealEnv()

    async def show(
        self, template: str, page: Callable[[pages.Visit], Awaitable[pages.Variables]], request: Request
    ) -> Response:
        try:
            variables = await page(self._visit(request, request.query_params))
            return self._render(request, variables.get("template", template), variables)
        except (CastyError, HTTPException) as error:
            return self._explain(request, error)

    async def redirect(self, action: Callable[[pages.Visit], Awaitable[str]], request: Request) -> Response:
        try:
            arguments: Mapping[str, str] = request.query_params
            if request.method == "POST":
                arguments = await read_arguments(request, _ACTIONS[action], accepts_form=True)
            return RedirectResponse(await action(self._visit(request, arguments)), 303)
        except (CastyError, HTTPException) as error:
            return self._explain(request, error)

    def _visit(self, request: Request, arguments: Mapping[str, str]) -> pages.Visit:
        return pages.Visit(self._admin.system(request).inspector, arguments, self._env.wall_time())

    def _explain(self, request: Request, error: CastyError | HTTPException) -> Response:
        if isinstance(error, HTTPException):
            status = error.status_code
            text = error.detail
        else:
            status = 400 if isinstance(error, RequestRefusedError | SettingsError) else 503
            text = ". ".join([str(error), *getattr(error, "__notes__", ())])
        return self._render(request, "error.html", {"status": status, "text": text}, status)

    def _render(self, request: Request, template: str, variables: pages.Variables, status: int = 200) -> Response:
        system = self._admin.find_system(request)
        page = self._templates.get_template(template).render(
            variables,
            system_name="casty_trio" if system is None else system.name,
            own_node=system.node_id if isinstance(system, ClusteredActorSystem) else "",
            actions=self._admin.actions,
            updates=request.method != "POST",
            now=self._env.wall_time(),
        )
        return HTMLResponse(page, status)
