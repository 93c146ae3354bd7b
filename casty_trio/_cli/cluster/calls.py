"""The command ``call``, which calls a method of an entity without the classes of the program."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from typing import Any

from casty_trio._base.refs.keyed_message import KeyedMessage
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.validation import check_text
from casty_trio._cli.output import printable_json
from casty_trio._client.client import ClusterClient
from casty_trio._durable.entities.messages import Call, Raised, Refused, Returned
from casty_trio._durable.entities.proxy import user_key
from casty_trio._durable.entities.serving.json_calls import ArgumentsFromJson, EncodedArguments, ReplyToJson
from casty_trio.errors import CastyError, InvalidCallError, RequestRefusedError, SettingsError

MESSAGES = (Call, ArgumentsFromJson, EncodedArguments, ReplyToJson)


def add_call_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``call``, apart from those for connecting to the cluster."""
    parser.add_argument("entity", metavar="TYPE/ID", help="the type and the id of the entity")
    parser.add_argument("method", metavar="METHOD", help="a public method")
    parser.add_argument("fields", nargs="?", default="{}", metavar="JSON", help="its arguments by name, as a JSON object")
    key = "for a day, a second call with this key gets the first result, and changes nothing"
    parser.add_argument("--idempotency-key", metavar="KEY", help=key)


async def call_method(client: ClusterClient, type_name: str, entity_id: str, options: argparse.Namespace) -> int:
    """Call a method, and print its result or its `ApplicationError` as JSON. Returns the exit code."""
    types = dict(client.topology.shard_homes)
    if type_name not in types:
        own = ", ".join(name for name in types if not name.startswith("casty_trio."))
        raise SettingsError(f"no node serves the type {type_name!r}: the cluster has {own or 'no types'}")
    if options.idempotency_key is not None:
        check_text("--idempotency-key", options.idempotency_key)
    ask = partial(client.ask, client.entity_ref(type_name, entity_id), timeout=options.timeout)
    try:
        encoded: EncodedArguments = _unless_refused(await ask(lambda _: ArgumentsFromJson(options.method, options.fields)))
    except RequestRefusedError:
        raise SettingsError(f"{type_name!r} is a sharded behaviour, which has no methods: use the command 'ask'") from None

    def new_message(reply_to: ActorRef[Any]) -> object:
        call = Call(options.method, encoded.arguments, reply_to)
        key = options.idempotency_key
        return call if key is None else KeyedMessage(user_key(options.method, key, encoded.fingerprint), call)

    reply: Returned | Raised = _unless_refused(await ask(new_message))
    try:
        text: object = await ask(lambda _: ReplyToJson(options.method, reply))
    except CastyError as error:
        outcome = "returned" if isinstance(reply, Returned) else f"raised {reply.classes[0]}"
        error.add_note(f"The method has {outcome}. Only its reply cannot be printed.")
        raise
    sys.stdout.write(printable_json(str(text)) + "\n")
    return int(isinstance(reply, Raised))


def _unless_refused(reply: object) -> Any:
    if isinstance(reply, Refused):
        raise InvalidCallError(reply.reason)
    return reply
