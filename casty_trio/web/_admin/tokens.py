"""The tokens that the admin app accepts: the one of the program, or generated ones.

A load balancer or a web server may send each request to another process. So a generated token is derived from the secret of
the cluster, and all nodes and clients get the same one. The token does not reveal the secret. Only a process without a
secret uses a random token.

Many people and services read a log, and keep it for long. So a derived token, which outlasts the process, is never logged.
"""

import math
import shlex
import sys
from collections.abc import Callable
from typing import Final, TextIO

from casty_trio._base.env import RealEnv
from casty_trio._base.logs import Log, library_logger
from casty_trio._client.client import ClusterClient
from casty_trio._wire.transport.authentication import MIN_BYTES, secret_text
from casty_trio.errors import SettingsError
from casty_trio.web._admin.context import Observed

MIN_TOKEN: Final = 16
"""The minimum length of a token. Nothing limits the login attempts, so it must be too long to guess."""

LINK_PERIOD: Final = 600.0
"""The minimum number of seconds between two announcements of the same login link. Any refused request can cause one."""

ONLY_HERE: Final = "valid only in this process; if there are several, give all of them the same token"

log: Log = library_logger("web")


class Tokens:
    """The tokens of one admin app.

    Parameters:
        given: the token of the program; None to generate one.

    Attributes:
        are_generated: whether the program has given no token. A token of the program is never logged.

    Raises:
        SettingsError: the token is too short.
    """

    def __init__(self, given: object) -> None:
        self._env = RealEnv()
        self.are_generated: bool = given is None
        own = secret_text(self._env.token(MIN_BYTES)) if given is None else given
        if not isinstance(own, str) or len(own.strip()) < MIN_TOKEN:
            raise SettingsError(
                f"the admin token must be a string of at least {MIN_TOKEN} characters: 'casty-trio secret' prints one"
            )
        self._own = own.removeprefix("\ufeff")  # `Path.read_text` keeps the byte order mark of a file
        self._logged_token = ""
        self._logged_at = -math.inf

    def valid(self, system: Observed | None) -> list[str]:
        """Return all tokens that the app accepts now. Login links use the first one."""
        # The random token may be in the log, so it ends as soon as there is a derived one.
        return self.of_cluster(system) or [self._own]

    def of_cluster(self, system: Observed | None) -> list[str]:
        """Return the tokens that are derived from the cluster's secret, so that all its processes accept them.

        The list has two tokens while the secret is being replaced. It is empty if ``system`` is None, or if the app
        generates no tokens, as with ``token=``.
        """
        if system is None or not self.are_generated:
            return []
        if isinstance(system, ClusterClient):
            connector = system._parts.runtime.connector  # pyright: ignore[reportPrivateUsage] # no part of the API
        else:
            connector = system._cluster.node.connector  # pyright: ignore[reportPrivateUsage] # as above
        return connector.derive_tokens()

    def invite(self, system: Observed | None, url: str, log_line: Callable[[str], object], output: TextIO | None) -> None:
        """Show how a browser logs in: with the link, or with the command that prints it. Only for generated tokens.

        Parameters:
            system: the node or client of the app.
            url: the address of the dashboard. It must not come from a header: a stranger could name a host of their own.
            log_line: writes a line that may reach a log.
            output: gets the link with a derived token, if it is a terminal.
        """
        derived = self.of_cluster(system)
        if system is None or not derived:
            log_line(f"log in to the dashboard at {url}?token={self._own} ({ONLY_HERE})")
        elif output is not None and output.isatty():
            print(f"log in to the dashboard at {url}?token={derived[0]}", file=output, flush=True)
        else:
            command = shlex.join(["casty-trio", "login-link", url, "--system", system.name])
            log_line(f"for a login link to the dashboard, run this with the nodes' --store or --secret-file: {command}")

    def log_invitation(self, system: Observed | None, url: str) -> None:
        """Call `invite` for the library's log and standard error.

        Nothing happens if the program has given the token, or if the same link was announced recently.
        """
        token = self.valid(system)[0]
        now = self._env.wall_time()
        if self.are_generated and (token != self._logged_token or now >= self._logged_at + LINK_PERIOD):
            self._logged_token = token
            self._logged_at = now
            self.invite(system, url, log.warning, sys.stderr)
