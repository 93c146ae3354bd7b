"""The command ``login-link``, which prints the link with the dashboard's generated token. Nodes do not log that token."""

import argparse
import sys

from casty_trio._base.env import Env
from casty_trio._cli.cluster_options import add_secret_options, read_secrets
from casty_trio._cli.option_parser import Subcommands
from casty_trio._cli.state import STORE, use_store
from casty_trio._stores.member_directory import existing_table
from casty_trio._wire.transport.authentication import UNREADABLE_SECRET, SharedSecret
from casty_trio.errors import SettingsError


def add_login_link_command(commands: Subcommands) -> None:
    summary = "print a link that logs a browser in to the dashboard, unless you have given the nodes your own token"
    command = commands.add_parser("login-link", help=summary)
    command.set_defaults(run=_print_link)
    url = "address of the dashboard (default: %(default)s)"
    command.add_argument("url", nargs="?", default="http://127.0.0.1:8558/", metavar="URL", help=url)
    command.add_argument("--system", required=True, metavar="NAME", help="name of the cluster, which all its nodes share")
    command.add_argument("--store", help=f"read the secret from the cluster's database: {STORE}")
    add_secret_options(command, "if the nodes have their own secret")


def _print_link(options: argparse.Namespace, env: Env) -> None:
    secrets = read_secrets(options, env)
    if not secrets:
        if not options.store:
            raise SettingsError("the token is derived from the secret: give --store, --secret-file or --secret-env")
        secrets = list(use_store(options, lambda store: existing_table(store, options.system)).secrets)
    if not secrets:
        raise SettingsError(UNREADABLE_SECRET)

    [token, *_] = SharedSecret(secrets).derive_tokens()
    sys.stdout.write(f"{options.url.rstrip('/')}/?token={token}\n")
