"""Reads the arguments of a request, and refuses those that its route would not apply.

An ignored argument is dangerous: without its filter, a bulk action changes all workflows.
"""

from collections.abc import Collection, Mapping
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request

from casty_trio._monitoring.requests import WorkflowFilters
from casty_trio.web._admin.login import read_form

FILTERS: Final = ("type", *WorkflowFilters.__annotations__)

_FORM: Final = "application/x-www-form-urlencoded"


async def read_arguments(request: Request, names: Collection[str], *, accepts_form: bool = False) -> dict[str, str]:
    """Return the query parameters and, with ``accepts_form``, the fields of a posted form.

    The request ends with status 400 if it has any other body, or an argument that is repeated or not in ``names``.
    """
    fields = await read_form(request)  # a body in another format yields fields, too
    if [("".join(name.split()), value) for name, value in fields] in ([("{}", "")], [("null", "")]):
        fields = []  # many HTTP clients send such JSON when there is no argument
    if fields and not (accepts_form and request.headers.get("content-type", "").lower().startswith(_FORM)):
        raise HTTPException(400, "this route does not read such a body: leave it out, and use query parameters")
    arguments: dict[str, str] = {}
    for name, value in (*request.query_params.multi_items(), *fields):
        if name not in names:
            raise HTTPException(400, f"the parameter {name!r:.50} is unknown; {parameters_hint(names)}")
        if name in arguments:
            raise HTTPException(400, f"the parameter {name} is repeated: send one request for each value")
        arguments[name] = value
    return arguments


def parameters_hint(names: Collection[str]) -> str:
    return f"the parameters of this route are: {', '.join(names) or 'none'}"


def require_filter(arguments: Mapping[str, object], *, means_all: bool) -> None:
    """Refuse a bulk action without a filter, unless it has ``all=true``. A script or a proxy may have lost the filter."""
    if not means_all and arguments.keys().isdisjoint((*FILTERS, "reason")):
        raise HTTPException(400, "this action has no filter: add one, such as type=..., or all=true for all workflows")
