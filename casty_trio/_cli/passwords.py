"""Keeps the passwords of connection strings out of the errors of all commands.

A command may quote any argument in an error. So a connection string in a wrong place is refused before the command runs.
"""

import argparse
import re
from typing import Final, cast

from casty_trio._base.connection_strings import HIDDEN, may_contain_password
from casty_trio._stores.store_urls import parse_store
from casty_trio.errors import SettingsError

STORES: Final = frozenset({"store", "source", "target"})
"""The arguments that name a store."""

SELF_CHECKING: Final = frozenset({"discovery", "downing", "fields", "run"})
"""The arguments that `check_passwords` skips, because the code that parses them keeps passwords out of its errors."""


def check_passwords(options: argparse.Namespace) -> dict[str, str]:
    """Find the connection strings with passwords among the arguments. Maps each to a form that is safe to print.

    Raises:
        SettingsError: such a string is malformed, or was given for an argument that is not a store.
    """
    values: dict[str, object] = vars(options)
    arguments = {name: _as_text(value) for name, value in values.items() if name not in SELF_CHECKING}
    suspects = {name: text for name, text in arguments.items() if may_contain_password(text)}
    shown = {text: repr(parse_store(text)) for name, text in suspects.items() if name in STORES}
    for name, text in suspects.items():
        if name not in STORES and re.match(r"[^/]*[:=]|\W*postgres", text):  # user/mailto:ann@example.com is an entity
            raise SettingsError(
                f"the argument '{name}' looks like a connection string with a password: check the order of the arguments, "
                "and put the connection string in quotes"
            )
    return shown


def _as_text(value: object) -> str:
    return ",".join(map(str, cast("list[object]", value))) if isinstance(value, list) else str(value)


def hide_arguments(message: str) -> str:
    """Cut an error of argparse before the first argument that it repeats.

    The shell splits a password at its spaces, so any argument may be a piece of it.
    """
    return re.sub(r"(['\"]|(?<=unrecognized arguments: )).*", HIDDEN, message, count=1, flags=re.DOTALL)
