"""Serves the admin app with hypercorn, for ``node --http``."""

from __future__ import annotations

import argparse
import selectors
import socket  # noqa: TID251 - the socket is opened before the event loop runs
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import anyio
from anyio.abc import SocketListener

from casty_trio._base.env import Env
from casty_trio._base.logs import Log, ThrottledLogger, library_logger
from casty_trio._base.operating_system.forks import withheld_from_forks
from casty_trio._base.operating_system.sockets import LOOPBACK
from casty_trio._base.refs.address import format_address
from casty_trio._base.validation import import_extra
from casty_trio._cli.cluster_options import address
from casty_trio._node.system import ClusteredActorSystem
from casty_trio._wire.tls import read_secret_text
from casty_trio.errors import SettingsError

if TYPE_CHECKING:
    from casty_trio.web._admin.tokens import Tokens

TOKEN_VARIABLE: Final = "CASTY_HTTP_TOKEN"

CLOSE_TIMEOUT: Final = 0.5
"""Seconds that open requests get after the end of the node."""

LOOPBACK_OF: Final = {"0.0.0.0": LOOPBACK, "::": "::1"}
"""Browsers do not open the addresses that stand for all interfaces."""

log: Log = library_logger("web")


def add_http_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("health probes, metrics and the dashboard")
    served = (
        "serve health probes, Prometheus metrics and the dashboard over HTTP at this address, such as 127.0.0.1:8558; "
        "needs casty-trio[admin]"
    )
    group.add_argument("--http", type=_address, metavar="HOST:PORT", help=served)
    token = (
        f"read the password of the dashboard from this file (default: the variable {TOKEN_VARIABLE}; without it, the node "
        "generates a password, which the command login-link prints)"
    )
    group.add_argument("--http-token-file", type=Path, metavar="FILE", help=token)
    actions = (
        "allow users of the dashboard and its JSON API to retry, resume and cancel work, change queues, and remove nodes"
    )
    group.add_argument("--http-actions", action="store_true", help=actions)


def _address(text: str) -> tuple[str, int]:
    """Parse ``host:port``; the port may be 0, for a free one."""
    return (address(f"{text[:-1]}1")[0], 0) if text.endswith(":0") else address(text)


class HttpServer:
    """Serves the probes, the metrics and the dashboard of a node, at the address of ``--http``.

    Raises:
        SettingsError: the extra ``admin`` is not installed, or the dashboard's token is too short or is one of the cluster's
            ``secrets``.
        OSError: the file of the token cannot be read.
    """

    def __init__(
        self,
        system: ClusteredActorSystem,
        options: argparse.Namespace,
        env: Env,
        is_ready: Callable[[], bool],
        secrets: list[str],
    ) -> None:
        loop = "trio" if options.loop == "trio" else "asyncio"
        (self._worker,) = import_extra("admin", f"hypercorn.{loop}.worker_context")
        from casty_trio.web import admin_app

        file: Path | None = options.http_token_file
        token = env.variable(TOKEN_VARIABLE) if file is None else read_secret_text("--http-token-file", file)
        if token is not None and token.strip() in map(str.strip, secrets):
            # Browsers send the token in plain HTTP, and whoever has the secret can join as a node.
            raise SettingsError("the token of --http is the secret of the cluster: 'casty-trio secret' prints another one")
        # With a function for the system, the app logs no link before it has an address.
        self._app = admin_app(lambda: system, token=token, actions=options.http_actions, is_ready=is_ready)
        self._address: tuple[str, int] = options.http
        self._log = ThrottledLogger(log, env.now)

    def listen(self) -> socket.socket:
        """Open the socket. Requests wait there until `serve` runs."""
        family = socket.AF_INET6 if ":" in self._address[0] else socket.AF_INET
        try:
            # Connections in the backlog take no files. If it is full, a probe has to repeat its attempt after a second.
            listener = socket.create_server(self._address, family=family, backlog=socket.SOMAXCONN)
        except OSError as error:
            raise SettingsError(f"--http cannot listen on {format_address(*self._address)}: {error.strerror}") from error
        withheld_from_forks.add(listener)
        self._address = listener.getsockname()[:2]
        return listener

    @property
    def url(self) -> str:
        return f"http://{format_address(*self._address)}/"

    def announce_link(self, announce: Callable[[str], object], system: ClusteredActorSystem) -> None:
        """Print how to log in to the dashboard, unless the user has configured an access token.

        The system has to run, because the token may depend on its store.
        """
        tokens: Tokens = self._app.state.tokens
        host, port = self._address
        if tokens.are_generated:
            tokens.invite(system, f"http://{format_address(LOOPBACK_OF.get(host, host), port)}/", announce, sys.stdout)

    async def serve(self, listener: socket.socket, has_ended: anyio.Event) -> None:
        """Serve HTTP requests until the event is set, and close the socket. An error ends only its own connection."""
        from casty_trio._cli.node.http_connections import HttpConnections  # needs the extra

        with selectors.DefaultSelector() as backlog:
            backlog.register(listener, selectors.EVENT_READ)
            connections = HttpConnections(self._app, self._worker.WorkerContext(max_requests=None), backlog, self._log)
            async with await SocketListener.from_socket(listener) as source, anyio.create_task_group() as tasks:
                async with anyio.create_task_group() as accepting:
                    accepting.start_soon(connections.accept, source, tasks)
                    await has_ended.wait()
                    accepting.cancel_scope.cancel()
                tasks.cancel_scope.deadline = anyio.current_time() + CLOSE_TIMEOUT
