"""Ends a web server whose lifespan has failed after the start.

uvicorn only logs such a failure, and continues to serve requests without a system. ASGI has no message that stops a server,
so the process sends SIGTERM to itself. The server finishes its open requests, and its supervisor starts a new process.
"""

import signal

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from casty_trio._base.logs import Log, library_logger

log: Log = library_logger("web")


class StopAfterFailedLifespan:
    """ASGI middleware that stops the server if the lifespan fails before the server has asked for its end."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "lifespan":
            await self._app(scope, receive, send)
            return
        is_stopping = False

        async def receive_and_watch() -> Message:
            nonlocal is_stopping
            message = await receive()
            is_stopping = message["type"] == "lifespan.shutdown"
            return message

        async def send_and_watch(message: Message) -> None:
            if message["type"] == "lifespan.shutdown.failed" and not is_stopping:
                _stop_server()
            await send(message)

        await self._app(scope, receive_and_watch, send_and_watch)


def _stop_server() -> None:
    if callable(signal.getsignal(signal.SIGTERM)):  # without a server's handler, it would kill a test run, for example
        log.error("the lifespan of the app has failed: stopping the server with SIGTERM")
        signal.raise_signal(signal.SIGTERM)
