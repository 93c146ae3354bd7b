"""Checks the token of the admin app. A browser exchanges it for a cookie, by a link or at the login page.

The cookie contains its expiry and a random number, signed with the token. So every node with the same token accepts it, and
a new token ends all sessions. Only a logout is recorded; see `dashboard_records`.

A proxy may serve the app below a prefix that no request reveals. So the form and the redirects use relative addresses.
"""

import hmac
from base64 import b64encode
from collections.abc import Iterator
from contextlib import aclosing
from hashlib import sha256
from html import escape
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, HTTPConnection, Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response

from casty_trio._base.env import RealEnv
from casty_trio._base.refs.address import format_address
from casty_trio._monitoring.dashboard_records import Logouts, has_ended, remember_logout
from casty_trio._monitoring.inspector import check_session
from casty_trio._monitoring.requests import CheckSession
from casty_trio.errors import CastyError
from casty_trio.web._admin.context import HAS_SESSION, UNCHECKED_SESSION, Admin, base_path
from casty_trio.web._admin.cross_site_requests import READING, is_from_other_site
from casty_trio.web._admin.security_headers import BASE_POLICY
from casty_trio.web._admin.tokens import Tokens

SESSION_SECONDS: Final = 12 * 3_600

MAX_FORM: Final = 16_384
"""The maximum size of a posted form, in bytes."""

CHALLENGE: Final = {"WWW-Authenticate": "Bearer"}

WRONG_TOKEN: Final = "the token is missing or wrong: send the header 'Authorization: Bearer TOKEN', or log in with a browser"

GIVEN_HINT: Final = "The nodes got this token at their start."

GENERATED_HINT: Final = "The terminal or the log of this server shows how to get a link with the token."

LOGOUT_IN_DOUBT: Final = (
    "This browser is logged out, but the logout could not be stored: {}. A copy of its cookie may still work on other "
    "servers, or after a restart. A new token ends all sessions."
)

OTHER_SITE: Final = (
    "the request comes from a page of another site: open the dashboard itself. If you did, let your proxy pass on "
    "the header Host with its port. In nginx: proxy_set_header Host $http_host;"
)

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
<form method="post" action="{root}/login">
<input autocomplete="username" value="admin" hidden>
<label for="token">Admin token</label>
<input id="token" name="token" type="password" autocomplete="current-password" required autofocus>
<input name="next" type="hidden" value="{target}">
<p role="alert">{error}</p>
<button>Log in</button>
</form><p>{hint}</p></main></html>
"""


class Login:
    """Checks the token in a header, in a cookie, in a link, or in the form of the login page."""

    def __init__(self, admin: Admin, tokens: Tokens) -> None:
        self._admin = admin
        self._tokens = tokens
        self._hint = GENERATED_HINT if tokens.are_generated else GIVEN_HINT
        self._env = RealEnv()
        self._logouts: Logouts = {}  # they also count while there is no system

    async def intercept(self, request: HTTPConnection) -> Response | None:
        """Authenticate a request. Returns None if it may pass, because it has the token in a header or a valid cookie.

        Otherwise it returns the response to send: a refusal, or a redirect that exchanges the token in a link for a cookie.
        """
        system = self._admin.find_system(request)
        is_reading = request.scope.get("method") in READING
        keys = self._keys(request)
        if is_reading and (key := _matching(keys, request.query_params.get("token", ""))):
            # The token leaves the address bar. It leaves the scope, too, from which the server writes its access log.
            target = _own_address(request)
            request.scope["query_string"] = target.partition("?")[2].encode()
            return self._admit(request, key, target)
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if (scheme.lower() == "bearer" and _matching(keys, token)) or await self._has_session(request):
            return None
        self._tokens.log_invitation(system, _url_of_socket(request))
        if "text/html" not in request.headers.get("accept", ""):
            return PlainTextResponse(f"{WRONG_TOKEN}. {self._hint}", 401, CHALLENGE)
        if not is_reading:
            return self._page(request, _page_of_form(request), "Your session has ended, so the action was not carried out.")
        error = "The token in this link is wrong, or has been replaced." if "token" in request.query_params else ""
        return self._page(request, _own_address(request), error)

    async def log_in(self, request: Request) -> Response:
        """Check the token in the posted login form. Sets the cookie and redirects, or shows the form again."""
        if is_from_other_site(request):
            raise HTTPException(403, OTHER_SITE)
        form = dict(await read_form(request))
        key = _matching(self._keys(request), form.get("token", ""))
        target = form.get("next", "")
        return self._page(request, target, "This is not the token.") if key is None else self._admit(request, key, target)

    async def log_out(self, request: Request) -> Response:
        """End the session in all processes of the cluster, delete its cookie, and lead to the login page."""
        if is_from_other_site(request):
            raise HTTPException(403, OTHER_SITE)
        response: Response = RedirectResponse("./", 303)
        for session in self._sessions(request, ends=True):
            remember_logout(self._logouts, session.key, self._env.wall_time())
            try:
                if (system := self._admin.find_system(request)) is None:
                    raise CastyError("this server has no node or client at the moment")
                await check_session(system.inspector, session)
            except CastyError as error:
                response = self._page(request, "/", escape(LOGOUT_IN_DOUBT.format(error)))
        for key in self._keys(request):
            response.set_cookie(_cookie_name(key), "", 0, path=None, httponly=True)
        return response

    def _keys(self, request: HTTPConnection) -> list[bytes]:
        return [_digest(token) for token in self._tokens.valid(self._admin.find_system(request))]

    def _sessions(self, request: HTTPConnection, *, ends: bool = False) -> Iterator[CheckSession]:
        """Yield the sessions of the cookies that are signed and have not expired. Each token may have one."""
        for key in self._keys(request):
            session, _, signature = request.cookies.get(_cookie_name(key), "").partition(".")
            is_signed = hmac.compare_digest(signature.encode(), _sign(key, session).encode())
            if is_signed and (expiry := int(session.partition("-")[0])) > self._env.wall_time():
                yield CheckSession(session, expiry - SESSION_SECONDS, ends)

    async def _has_session(self, request: HTTPConnection) -> bool:
        session = next(self._sessions(request), None)
        if session is None or has_ended(self._logouts, session):
            return False
        system = self._admin.find_system(request)
        try:
            if system is not None and await check_session(system.inspector, session):
                return False
        except CastyError as error:
            request.scope[UNCHECKED_SESSION] = error
        request.scope[HAS_SESSION] = True
        return True

    def _admit(self, request: HTTPConnection, key: bytes, target: str) -> Response:
        """Return a redirect to ``target`` that sets the session cookie, signed with ``key``, the hash of the accepted token.

        ``target`` is a path within the app. Anything else is replaced by the start page.
        """
        if not target.startswith("/") or target.startswith("//") or ".." in unquote(target.partition("?")[0]):
            target = "/"
        session = f"{int(self._env.wall_time()) + SESSION_SECONDS}-{self._env.token(8).hex()}"
        is_https = request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https:")
        response = RedirectResponse(_relative_root(request) + target, 303)
        value = f"{session}.{_sign(key, session)}"
        # Without a path, a browser limits the cookie to the folder of the address that it has requested, with all prefixes.
        response.set_cookie(_cookie_name(key), value, SESSION_SECONDS, path=None, secure=is_https, httponly=True)
        return response

    def _page(self, request: HTTPConnection, target: str, error: str) -> Response:
        page = _PAGE.format(style=_STYLE, root=_relative_root(request), target=escape(target), error=error, hint=self._hint)
        return HTMLResponse(page, 401, {**CHALLENGE, "Content-Security-Policy": _POLICY})


def _own_path(request: HTTPConnection) -> str:
    """The path of a request within the app."""
    path, base = quote(request.scope["path"]), base_path(request)
    return path.removeprefix(base) if path.startswith(f"{base}/") else path  # some servers have removed it already


def _relative_root(request: HTTPConnection) -> str:
    """The address of the app relative to that of a request, without a slash at its end."""
    return "/".join([".."] * (_own_path(request).count("/") - 1)) or "."


def _own_address(request: HTTPConnection) -> str:
    """The path within the app and the query of a request, without a token."""
    query = urlencode([(name, value) for name, value in request.query_params.multi_items() if name != "token"])
    return _own_path(request) + (f"?{query}" if query else "")


def _page_of_form(request: HTTPConnection) -> str:
    """The path within the app and the query of the page that has posted a form. All pages lie in one folder."""
    path, mark, query = request.headers.get("referer", "").partition("?")
    return f"/{path.rpartition('/')[2]}{mark}{query}"


def _url_of_socket(request: HTTPConnection) -> str:
    """Return the dashboard's URL, from the address at which the server listens, and not from the untrusted ``Host`` header.

    For a Unix socket, it is only the path.
    """
    host, port = request.scope.get("server") or ("", None)
    scheme = "https" if request.scope["scheme"] == "https" else "http"
    return (f"{scheme}://{format_address(host, port)}" if port else "") + f"{base_path(request)}/"


def _matching(keys: list[bytes], token: str) -> bytes | None:
    return next((key for key in keys if hmac.compare_digest(_digest(token), key)), None)


def _sign(key: bytes, text: str) -> str:
    return hmac.new(key, text.encode(), sha256).hexdigest()


def _cookie_name(key: bytes) -> str:
    """Return the name of the session cookie.

    It depends on ``key``, the hash of the token, because browsers share cookies between the ports of a host.
    """
    return f"casty_admin_{_sign(key, 'name')[:8]}"


def _digest(token: str) -> bytes:
    """Hash a token for comparisons. All digests have one length, so the timing does not reveal that of the token."""
    return sha256(token.strip().encode()).digest()


async def read_form(request: Request) -> list[tuple[str, str]]:
    """The fields of a small form that was posted."""
    body = b""
    try:
        async with aclosing(request.stream()) as chunks:
            async for chunk in chunks:
                body += chunk
                if len(body) > MAX_FORM:
                    raise HTTPException(413, "the form is too large")
    except ClientDisconnect:  # otherwise, anybody could fill the log with tracebacks
        raise HTTPException(400, "the form is incomplete: send it again") from None
    return parse_qsl(body.decode("latin-1"), keep_blank_values=True)
