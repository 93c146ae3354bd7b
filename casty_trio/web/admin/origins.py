"""Finds out where a request comes from: from this machine, and from which site in a browser."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address
from typing import Final

from starlette.requests import HTTPConnection

READING: Final = ("GET", "HEAD")
"""The methods that change nothing."""

_PROXY_HEADERS: Final = ("forwarded", "x-forwarded-", "x-real-ip", "via")


def why_not_local(request: HTTPConnection) -> str | None:
    """The reason why a request may come from another machine; None if it comes from this one."""
    ends = (request.scope.get("client"), request.scope.get("server"))
    if not all(end and is_loopback(end[0]) for end in ends):
        return "the server is not bound to loopback"
    # Many proxies add a header. The defaults of nginx add none, but use HTTP/1.0.
    if request.scope.get("http_version") == "1.0" or any(name.startswith(_PROXY_HEADERS) for name in request.headers):
        return "the request has passed a proxy"
    host = request.headers.get("host", "").lower()
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    if not is_loopback(name):  # the owner of any other name can let it point to 127.0.0.1
        return "the Host of the request is neither localhost nor a loopback address"
    return None


def is_loopback(host: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return host == "localhost"
    return ((address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address).is_loopback


def is_from_other_site(request: HTTPConnection) -> bool:
    """Whether a page of another origin has made a browser send the request. A link that the user follows does not count.

    Browsers send ``Sec-Fetch-Site`` to HTTPS and loopback. Elsewhere, they send ``Origin`` with each POST, and with each
    request whose response a script of another origin could read. Other programs send neither.
    """
    headers = request.headers
    if site := headers.get("sec-fetch-site"):
        follows_link = request.scope.get("method") in READING and headers.get("sec-fetch-mode") == "navigate"
        return site not in ("same-origin", "none") and not follows_link
    origin = headers.get("origin")
    return origin is not None and origin.partition("://")[2] != headers.get("host")
