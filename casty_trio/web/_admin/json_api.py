"""The JSON API: one route for each method of `Inspector`.

Arguments are query parameters with the names of the method's parameters. An id may contain any character, and proxies
change slashes and dots in a path.
"""

from collections.abc import Awaitable, Callable
from inspect import signature
from typing import Any, Final, get_args, get_type_hints

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from casty_trio._monitoring.inspector import Inspector
from casty_trio._wire.serialization.json_values import with_example
from casty_trio.web._admin.arguments import parameters_hint, read_arguments, require_filter
from casty_trio.web._admin.context import Admin
from casty_trio.web._json_values import to_json

QUERIES: Final = (
    "cluster",
    "history",
    "top",
    "entity",
    "tree",
    "dead_letters",
    "retrying",
    "set_aside",
    "store",
    "workflows",
    "queues",
    "schedules",
)
_BULK_ACTIONS: Final = ("retry_all", "resume_all", "cancel_all")
ACTIONS: Final = (
    *("retry", "discard", "drain", "down"),
    *("retry_workflow", "resume", "cancel", *_BULK_ACTIONS),
    *("pause_queue", "resume_queue", "set_queue_limits", "reset_queue_limits", "delete_queue"),
    *("pause_schedule", "resume_schedule", "trigger_schedule", "delete_schedule"),
)


def api_routes(admin: Admin) -> list[BaseRoute]:
    return [
        Route(f"/api/{name.replace('_', '-')}", _endpoint(admin, name), methods=["POST" if name in ACTIONS else "GET"])
        for name in (*QUERIES, *ACTIONS)
    ]


def _endpoint(admin: Admin, name: str) -> Callable[[Request], Awaitable[Response]]:
    arguments_class = _arguments_class(getattr(Inspector, name), is_bulk=name in _BULK_ACTIONS)
    names = arguments_class.__struct_fields__

    async def endpoint(request: Request) -> Response:
        try:
            arguments = msgspec.convert(await read_arguments(request, names), arguments_class, strict=False)
        except msgspec.ValidationError as error:
            raise HTTPException(400, f"{with_example(error)}; {parameters_hint(names)}") from error
        given = {key: value for key, value in msgspec.structs.asdict(arguments).items() if value is not msgspec.UNSET}
        if name in _BULK_ACTIONS:
            require_filter(given, means_all=given.pop("all"))
        result = await getattr(admin.system(request).inspector, name)(**given)
        return Response(status_code=204) if result is None else Response(to_json(result), media_type="application/json")

    return endpoint


def _arguments_class(method: Callable[..., object], *, is_bulk: bool) -> type[msgspec.Struct]:
    """A struct with a field for each parameter of a method, and the field ``all`` for a bulk action."""
    hints = get_type_hints(method)
    fields: list[Any] = [("all", bool, False)] if is_bulk else []
    for name, each in signature(method).parameters.items():
        if each.kind is each.VAR_KEYWORD:
            [keywords] = get_args(hints[name])  # the `TypedDict` in `Unpack`
            fields += [(keyword, hint, msgspec.UNSET) for keyword, hint in get_type_hints(keywords).items()]
        elif name != "self":
            fields.append((name, hints[name], msgspec.NODEFAULT if each.default is each.empty else each.default))
    return msgspec.defstruct("Arguments", fields, kw_only=True)
