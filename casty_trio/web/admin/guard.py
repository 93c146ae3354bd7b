"""Decides which requests reach the JSON API and the dashboard. A route behind the guard needs no check of its own.

| The request | Status |
| --- | --- |
| comes from a page of another site | 403 |
| lacks the token, if the app has one | 401; a browser gets the login page |
| may come from another machine, if the app has no token and is not ``protected`` | 403 |
| has a method other than GET and HEAD, if actions are off | 403 |
"""

from __future__ import annotations

from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Receive, Scope, Send

from casty_trio.web.admin.login import CHALLENGE, OTHER_SITE, Login, login_page
from casty_trio.web.admin.origins import READING, is_from_other_site, why_not_local

NEEDS_TOKEN: Final = (
    "this page needs a token, because {}, but the app has none: start the node with --http-token-file or the variable "
    "CASTY_HTTP_TOKEN, or pass token= to admin_app; if your program checks the users itself, pass protected=True"
)

WRONG_TOKEN: Final = "the token is missing or wrong: send the header 'Authorization: Bearer TOKEN', or log in with a browser"

ACTIONS_OFF: Final = "actions are off: start the node with --http-actions, or pass actions=True to admin_app"


class Guard:
    """ASGI middleware that refuses requests; `admin_app` describes the parameters."""

    def __init__(self, app: ASGIApp, *, login: Login | None, protected: bool, actions: bool) -> None:
        self._app = app
        self._login = login
        self._protected = protected
        self._actions = actions

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request, is_reading = HTTPConnection(scope), scope.get("method") in READING
        if is_from_other_site(request):
            raise HTTPException(403, OTHER_SITE)
        if self._login is not None and not self._login.accepts(request):
            if not is_reading or "text/html" not in request.headers.get("accept", ""):
                raise HTTPException(401, WRONG_TOKEN, CHALLENGE)
            await login_page(request)(scope, receive, send)
            return
        if self._login is None and not self._protected and (reason := why_not_local(request)):
            raise HTTPException(403, NEEDS_TOKEN.format(reason))
        if not is_reading and not self._actions:
            raise HTTPException(403, ACTIONS_OFF)
        await self._app(scope, receive, send)
