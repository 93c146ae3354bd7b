"""Detects requests that a page of another site has made a browser send."""

from typing import Final

from starlette.requests import HTTPConnection

READING: Final = ("GET", "HEAD")
"""The methods that change nothing."""


def is_from_other_site(request: HTTPConnection) -> bool:
    """Whether a page of another origin has made a browser send the request. A link that the user follows does not count."""
    # Browsers send `Sec-Fetch-Site` to HTTPS and loopback. Elsewhere, they send `Origin` with each POST, and with each
    # request whose response a script of another origin could read. Other programs send neither.
    headers = request.headers
    if site := headers.get("sec-fetch-site"):
        follows_link = request.scope.get("method") in READING and headers.get("sec-fetch-mode") == "navigate"
        return site not in ("same-origin", "none") and not follows_link
    origin = headers.get("origin")
    return origin is not None and origin.partition("://")[2] != headers.get("host")
