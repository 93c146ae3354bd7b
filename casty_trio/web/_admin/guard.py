"""Decides which requests reach the JSON API and the dashboard. A route behind the guard needs no check of its own.

The address of the sender does not count, because proxies and sidecars connect from loopback.

| The request | Status |
| --- | --- |
| comes from a page of another site | 403 |
| lacks the token or a session, unless the app is only ``protected`` | 401; a browser gets the login page |
| has the token in its link | 303 to the same page, with a cookie |
| has a method other than GET and HEAD, if actions are off | 403 |
"""

from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.types import ASGIApp, Receive, Scope, Send

from casty_trio.web._admin.cross_site_requests import READING, is_from_other_site
from casty_trio.web._admin.login import OTHER_SITE, Login

ACTIONS_OFF: Final = "actions are off: start the node with --http-actions, or pass actions=True to admin_app"


class Guard:
    """ASGI middleware that refuses cross-site requests, those without a login, and changes unless ``actions`` is set.

    ``login`` is None if the program checks the users itself.
    """

    def __init__(self, app: ASGIApp, *, login: Login | None, actions: bool) -> None:
        self._app = app
        self._login = login
        self._actions = actions

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = HTTPConnection(scope)
        is_reading = scope.get("method") in READING
        if is_from_other_site(request):
            raise HTTPException(403, OTHER_SITE)
        if self._login is not None and (response := await self._login.intercept(request)) is not None:
            await response(scope, receive, send)
            return
        if not is_reading and not self._actions:
            raise HTTPException(403, ACTIONS_OFF)
        await self._app(scope, receive, send)
