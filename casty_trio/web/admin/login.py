"""The token of the admin app, and the page at which a browser exchanges it for a cookie.

The cookie contains its expiry, signed with the token. So every node with the same token accepts it, no node keeps
sessions, and a new token ends all of them.
"""

from __future__ import annotations

import hmac
from base64 import b64encode
from contextlib import aclosing, suppress
from hashlib import sha256
from html import escape
from typing import Final
from urllib.parse import parse_qsl, quote

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, HTTPConnection, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from casty_trio.env import RealEnv
from casty_trio.errors import SettingsError
from casty_trio.web.admin.context import base_path
from casty_trio.web.admin.headers import BASE_POLICY
from casty_trio.web.admin.origins import is_from_other_site

SHORTEST_TOKEN: Final = 16
"""Characters. Nothing limits the attempts, so a token must be too long to guess."""

SESSION_SECONDS: Final = 12 * 3_600

MAX_FORM: Final = 16_384
"""Bytes of a login form."""

CHALLENGE: Final = {"WWW-Authenticate": "Bearer"}

OTHER_SITE: Final = "the request comes from a page of another site: open the dashboard itself"

# The files of the dashboard lie behind the guard, so this page has its own style, with the same colours.
_STYLE: Final = """
:root { color-scheme: light dark; font: 14px/1.5 Inter, ui-sans-serif, system-ui, sans-serif }
body { display: grid; place-items: center; min-height: 86vh; margin: 0 16px }
body { background: light-dark(#fafafa, #0b0c0e); color: light-dark(#17181c, #ececef) }
main { width: min(360px, 100%); text-align: center }
h1 { margin: 12px 0 20px; font-size: 22px; font-weight: 600; letter-spacing: -.02em }
form { display: grid; gap: 10px; padding: 20px; border-radius: 10px; text-align: left; font-weight: 500 }
form { border: 1px solid light-dark(#e6e6e9, #25272c); background: light-dark(#fff, #131417) }
input, button { padding: 8px 10px; border: 1px solid light-dark(#d0d1d6, #3a3d44); border-radius: 7px; font: inherit }
input { min-width: 0; background: none; font-size: 16px }
button { border-color: #4b53d0; background: #4b53d0; color: #fff; cursor: pointer }
:focus-visible { outline: 2px solid light-dark(#4b53d0, #939bff); outline-offset: 1px }
p { margin: 16px 0; color: light-dark(#62656e, #9a9ea8); font-size: 13px }
[role=alert] { margin: 0; color: light-dark(#c2262e, #ff8080) }
"""

_POLICY: Final = f"{BASE_POLICY}; img-src data:; style-src 'sha256-{b64encode(sha256(_STYLE.encode()).digest()).decode()}'"

_PAGE: Final = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>Log in · casty_trio</title><link rel="icon" href="data:,"><style>{style}</style>
<main><svg width="40" height="40" viewBox="0 0 24 24" aria-hidden="true">
<rect width="24" height="24" rx="6.5" fill="#4b53d0"/>
<path d="M12 7.5 7.2 16h9.6z" fill="none" stroke="#fff" stroke-opacity=".55" stroke-width="1.2"/>
<path d="M12 7.5h0M7.2 16h0m9.6 0h0" stroke="#fff" stroke-width="4.8" stroke-linecap="round"/></svg>
<h1>Log in to the dashboard</h1>
<form method="post" action="{base}/login">
<input autocomplete="username" value="admin" hidden>
<label for="token">Admin token</label>
<input id="token" name="token" type="password" autocomplete="current-password" required autofocus>
<input name="next" type="hidden" value="{target}">
<p role="alert">{error}</p>
<button>Log in</button>
</form><p>The nodes got this token at their start.</p></main></html>
"""


class Login:
    """Checks the token in a header, in a cookie, or in the form of the login page."""

    def __init__(self, token: object) -> None:
        if not isinstance(token, str) or len(token.strip()) < SHORTEST_TOKEN:
            raise SettingsError(
                f"the admin token must be a text of at least {SHORTEST_TOKEN} characters: 'casty-trio secret' prints one"
            )
        self._key = _digest(token)
        self._cookie = f"casty_admin_{self._sign('name')[:8]}"  # browsers share cookies between the ports of a host
        self._env = RealEnv()

    def accepts(self, request: HTTPConnection) -> bool:
        """Whether a request has the token, or a cookie that has not expired."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "bearer" and self._is_token(token):
            return True
        expiry, _, signature = request.cookies.get(self._cookie, "").partition(".")
        return hmac.compare_digest(signature.encode(), self._sign(expiry).encode()) and int(expiry) > self._env.wall_time()

    async def log_in(self, request: Request) -> Response:
        """Answer the form of the login page."""
        if is_from_other_site(request):
            raise HTTPException(403, OTHER_SITE)
        form, base = await _read_form(request), base_path(request)
        target = form.get("next", "")
        if not target.startswith(f"{base}/") or target.startswith("//"):  # browsers take //name for another site
            target = f"{base}/"
        if not self._is_token(form.get("token", "")):
            return _page(base, target, "This is not the token.")
        expiry = str(int(self._env.wall_time()) + SESSION_SECONDS)
        is_https = request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https:")
        response = RedirectResponse(target, 303)
        value = f"{expiry}.{self._sign(expiry)}"
        response.set_cookie(self._cookie, value, SESSION_SECONDS, path=base or "/", secure=is_https, httponly=True)
        return response

    def _is_token(self, text: str) -> bool:
        return hmac.compare_digest(_digest(text), self._key)

    def _sign(self, text: str) -> str:
        return hmac.new(self._key, text.encode(), sha256).hexdigest()


def login_page(request: HTTPConnection) -> Response:
    """The form that leads to the page of a request."""
    query = request.scope["query_string"].decode("latin-1")
    return _page(base_path(request), quote(request.scope["path"]) + (f"?{query}" if query else ""), "")


def _page(base: str, target: str, error: str) -> Response:
    page = _PAGE.format(style=_STYLE, base=escape(base), target=escape(target), error=error)
    return HTMLResponse(page, 401, {**CHALLENGE, "Content-Security-Policy": _POLICY})


def _digest(token: str) -> bytes:
    """Digests have one length, so a comparison does not reveal that of the token."""
    return sha256(token.strip().encode()).digest()


async def _read_form(request: Request) -> dict[str, str]:
    body = b""
    with suppress(ClientDisconnect):  # otherwise, anybody could fill the log with tracebacks
        async with aclosing(request.stream()) as chunks:
            async for chunk in chunks:
                body += chunk
                if len(body) > MAX_FORM:
                    raise HTTPException(413, "the form is too large")
    return dict(parse_qsl(body.decode("latin-1")))
