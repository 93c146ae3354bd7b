"""No output contains a piece of a password, however malformed its connection string is."""

import io
import os
import re
import traceback
from collections.abc import Callable, Generator
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch
from urllib.parse import quote

import pytest
import trio
from hypothesis import given, settings, strategies as st

from casty_trio import ActorSystem, ClusterClient, ClusteredActorSystem, leases
from casty_trio._base.connection_strings import SECRET_KEYS, parse_dsn
from casty_trio._cli.commands import main
from casty_trio._cluster.leases import from_text as lease_from_text
from casty_trio._stores.store_urls import parse_store
from casty_trio.errors import SettingsError
from casty_trio.stores import PostgresStore, SqliteStore
from tests.stores.postgres import new_database

WORDS = ("Xyzzy", "plugh", "48213")
LEAK = re.compile("|".join(WORDS), re.IGNORECASE)
SIGNS = [*"@/#?%:&=,;'\"\\[]$ \n\0é\udcff", "%ff", "%40", "://"]

FORMS = [
    "postgresql://ann:{}@127.0.0.1:1/shop",
    "postgresql://ann:{}@127.0.0.1:1",
    "postgresql+psycopg://ann:{}@127.0.0.1:1/shop?sslmode=disable",
    "postgresql://ann@corp:{}@127.0.0.1:1/shop",
    "postgresql://127.0.0.1:1/shop?password={}",
    "postgresql://127.0.0.1:1?sslpassword={}&user=ann",
    "postgresql://127.0.0.1:1/shop&password={}",
    "postgresql://127.0.0.1:1/shop?user=ann?password={}",
    "postgresql:/ann:{}@127.0.0.1:1/shop",
    "postgresql//ann:{}@127.0.0.1:1/shop",
    "postgresql:///ann:{}@127.0.0.1:1/shop",
    "mysql://ann:{}@127.0.0.1:1/shop",
    "jdbc:postgresql://127.0.0.1:1/shop?password={}",
    "ann:{}@127.0.0.1:1/shop",
    " 'postgresql://ann:{}@127.0.0.1:1/shop'",
    "DATABASE_URL=postgresql://ann:{}@127.0.0.1:1/shop",
    "host=127.0.0.1 port=1 password={}",
    "password='{}' host=127.0.0.1 port=1",
    "port=1 host= password={}",
    "port=1 host=127.0.0.1,password={}",
    "host=127.0.0.1 port=1 dbname=postgresql://ann:{}@db/shop",
    "Host=127.0.0.1;Port=1;Pwd={}",
]

passwords = st.lists(st.sampled_from(WORDS) | st.sampled_from(SIGNS), min_size=1, max_size=7).map("".join)
strings = st.builds(str.format, st.sampled_from(FORMS), passwords)


@contextmanager
def checked_output() -> Generator[None]:
    """Fail if the block prints a password, raises an error that leads to one, or creates a file."""
    output = io.StringIO()
    with TemporaryDirectory() as folder, chdir(folder), redirect_stdout(output), redirect_stderr(output):
        try:
            with suppress(SystemExit):
                yield
        except Exception as raised:  # noqa: BLE001 - no error may show it
            error: BaseException | None = raised
            while error is not None:  # error trackers also show a context that is suppressed
                output.writelines([*traceback.format_exception_only(error), repr(error)])
                error = error.__cause__ or error.__context__
        assert not list(Path(folder).iterdir())
    assert not LEAK.search(output.getvalue())


def connect(text: str) -> None:
    store = parse_store(text)
    print(store)
    trio.run(store.open)


USES: dict[str, Callable[[Any], object]] = {
    "store": connect,
    "path": lambda text: parse_store(Path(text)),
    "bytes": lambda text: parse_store(text.encode(errors="replace")),
    "PostgresStore": PostgresStore,
    "SqliteStore": SqliteStore,
    "lease": lambda text: trio.run(leases.PostgresLease("billing", text).acquire, "n1"),
    "name of a lease": leases.PostgresLease,
    "text of a lease": lease_from_text,
    "option of a lease": lambda text: lease_from_text(f"postgres:billing?dsn={text}"),
    "host": lambda text: ClusteredActorSystem("shop", text, 0, "n1"),
    "store of a client": lambda text: ClusterClient(system_name="shop", store=text),
    "contact points": lambda text: ClusterClient(text, "shop"),
}


@settings(max_examples=1_000, deadline=None)
@given(strings)
def test_accepted_string_has_its_password_only_where_libpq_never_quotes_it(text: str) -> None:
    with suppress(SettingsError):
        assert not [value for key, value in parse_dsn(text).items() if key not in SECRET_KEYS and LEAK.search(value)]


@given(st.text(st.characters(codec="utf-8", exclude_characters="\0"), min_size=1))
def test_every_password_works_if_it_is_written_as_the_error_says(password: str) -> None:
    escaped = password.replace("\\", "\\\\").replace("'", "\\'")
    assert parse_dsn(f"postgresql://ann:{quote(password, safe='')}@db/shop")["password"] == password
    assert parse_dsn(f"host=db password='{escaped}'")["password"] == password


@pytest.mark.parametrize("use", USES)
@settings(deadline=None)
@given(strings)
def test_program_shows_no_password(use: str, text: str) -> None:
    with checked_output():
        print(repr(USES[use](text)))


def test_system_does_not_show_a_url_that_it_gets_as_its_name() -> None:
    with checked_output():
        ActorSystem("postgresql://ann:Xyzzy@db/shop")


COMMANDS = [
    "{}",
    "state {}",
    "state ls {}",
    "state ls shop.db cart {}",
    "state show {} cart/ann",
    "state show shop.db {}",
    "state copy {} backup.db",
    "state copy shop.db {}",
    "state retry shop.db {}",
    "state events shop.db --limit {}",
    "node {} --system shop",
    "node --system shop --config {}",
    "node --system shop --on-downed {}",
    "node --system shop --stor={}",
    "members --system shop --contact {}",
    "members --system shop --discovery {}",
    "members --system shop --timeout 0.01 --store {}",
    "discover {}",
]


@settings(max_examples=300, deadline=None)
@given(st.sampled_from(COMMANDS), strings)
def test_command_shows_no_password(command: str, text: str) -> None:
    with checked_output():
        main([word.format(text) for word in command.split()])


@pytest.mark.parametrize(
    "command",
    [
        "state ls host=127.0.0.1 port=1 password=Xyzzy plugh",
        "state show postgresql://ann:Xyzzy plugh@db",
        "node --system shop --store postgresql://ann:Xyzzy plugh@db/shop",
    ],
)
def test_command_shows_no_password_that_the_shell_has_split(command: str) -> None:
    with checked_output():
        main(command.split())


@pytest.mark.parametrize("variable", ["CASTY_PORT", "CASTY_SEED", "CASTY_INSECURE", "CASTY_CONFIG", "CASTY_DOWNING"])
def test_command_shows_no_password_from_the_wrong_variable(variable: str) -> None:
    with checked_output(), patch.dict(os.environ, {variable: "postgres://ann:Xyzzy,plugh@db/shop"}):
        main(["node", "--system", "shop"])


def test_error_about_the_content_of_a_store_names_it_without_its_password(capsys: pytest.CaptureFixture[str]) -> None:
    database = new_database()
    assert main(["state", "migrate", database]) == 0
    assert main(["state", "show", f"{database}&password=Xyzzy", "cart/ann"]) == 1
    error = capsys.readouterr().err
    assert parse_dsn(database)["dbname"] in error
    assert not LEAK.search(error)


@pytest.mark.parametrize(("dsn", "is_url"), [("postgresql://ann:a/b@db/shop", True), ("host=db password=a b", False)])
def test_malformed_connection_string_gets_only_the_advice_for_its_form(dsn: str, is_url: bool) -> None:
    with pytest.raises(SettingsError) as caught:
        parse_dsn(dsn)
    assert ("Percent-encode" in str(caught.value)) == is_url
    assert ("single quotes" in str(caught.value)) != is_url
