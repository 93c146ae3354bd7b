"""Gives the routes of the admin app the system of a request, and the path at which the app is mounted."""

from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import quote

from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection

from casty_trio._client.client import ClusterClient
from casty_trio._node.system import ClusteredActorSystem

Observed = ClusteredActorSystem | ClusterClient

NO_SYSTEM = 'there is no system yet: let the lifespan of the app yield {"system": system}, or pass it to admin_app'

HAS_SESSION = "casty_trio.has_session"
"""The key that the ASGI scope has if the request has passed by its cookie."""

UNCHECKED_SESSION = "casty_trio.unchecked_session"
"""The key in the ASGI scope for the error that has prevented the check for a logout.

Such a request gets no system, and so no data. It passes the guard, so that a page can show the error and keep trying.
"""


@dataclass(frozen=True)
class Admin:
    """The arguments of `admin_app` that concern its routes.

    Attributes:
        source: the node or client, a function that returns it, or None if the state of the lifespan has it.
        actions: whether the app accepts requests that change something.
    """

    source: Observed | Callable[[], Observed | None] | None
    actions: bool

    def find_system(self, request: HTTPConnection) -> Observed | None:
        """The node or client; None while the program has none."""
        if self.source is not None:
            return self.source() if callable(self.source) else self.source
        state: dict[str, object] = request.scope.get("state", {})
        return next((value for value in state.values() if isinstance(value, Observed)), None)

    def system(self, request: HTTPConnection) -> Observed:
        """The node or client. While the program has none, the request ends with status 503."""
        if UNCHECKED_SESSION in request.scope:
            raise request.scope[UNCHECKED_SESSION]
        system = self.find_system(request)
        if system is None:
            raise HTTPException(503, NO_SYSTEM)
        return system


def base_path(request: HTTPConnection) -> str:
    """The prefix under which the app is mounted, without a slash at its end. A proxy may add another one."""
    return quote(request.scope.get("root_path", "").rstrip("/"))
