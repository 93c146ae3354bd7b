"""A reverse proxy that removes a prefix, like the configuration of nginx in the guide."""

from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import urlsplit

PREFIX = "/casty/"


@contextmanager
def proxy_to(url: str) -> Generator[str]:
    """Serve ``url`` under `PREFIX`, and yield that address. All other paths have the status 404."""

    class Forwarder(BaseHTTPRequestHandler):
        def forward(self) -> None:
            if not self.path.startswith(PREFIX):
                self.send_error(404)
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with suppress(ConnectionError), closing(HTTPConnection(urlsplit(url).netloc, timeout=30)) as node:
                node.request(self.command, "/" + self.path.removeprefix(PREFIX), body, dict(self.headers))
                response = node.getresponse()
                self.send_response_only(response.status)
                for name, value in response.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.read())

        do_GET = do_POST = forward  # noqa: N815 - the names that the base class calls

    with ThreadingHTTPServer(("127.0.0.1", 0), Forwarder) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}{PREFIX}"
        finally:
            server.shutdown()
            thread.join()
