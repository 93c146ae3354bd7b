"""The commands ``ask`` and ``publish``, which create a message from JSON, and send it to an entity or a topic."""

import argparse
import sys
from typing import Any

import msgspec

from casty_trio._base.env import Env
from casty_trio._base.refs.ref import ActorRef
from casty_trio._cli.cluster_options import (
    create_client,
    split_entity,
)
from casty_trio._cli.imports import import_object
from casty_trio._cli.output import printable_json, printable_lines
from casty_trio._wire.serialization.json_values import from_json, model_input_from_json, to_json, with_example
from casty_trio._wire.serialization.types.pydantic_models import input_name, is_model, parse_model
from casty_trio._wire.serialization.types.type_inspection import fields_of, is_data, runtime_class
from casty_trio.errors import SettingsError


async def ask_entity(options: argparse.Namespace, env: Env) -> None:
    shard_type, entity_id = split_entity(options.entity)
    message_class, fields, reply_field = _read_message(options)
    client = create_client(options, env, messages=[message_class])

    def create(reply_to: ActorRef[Any] | None = None) -> object:
        return _create(message_class, fields | ({reply_field: reply_to} if reply_field else {}))

    async with client:
        entity = client.entity_ref(shard_type, entity_id)
        if reply_field:
            reply: Any = await client.ask(entity, create, timeout=options.timeout)
            sys.stdout.write(_format_reply(reply, as_json=options.json) + "\n")
        else:
            entity.tell(create())


def _format_reply(reply: object, *, as_json: bool) -> str:
    if not as_json:
        text = reply if isinstance(reply, str) else repr(reply)
        return printable_lines(text) if sys.stdout.isatty() else text  # a script gets the reply unchanged
    return printable_json(to_json(reply))


async def publish_message(options: argparse.Namespace, env: Env) -> None:
    message_class, fields, reply_field = _read_message(options)
    if reply_field:
        raise SettingsError(f"{message_class.__name__} expects a reply, which a publisher cannot receive: ask an entity")
    message = _create(message_class, fields)
    async with create_client(options, env, messages=[message_class]) as client:
        client.publish(options.topic, message)


def _read_message(options: argparse.Namespace) -> tuple[type, dict[str, Any], str | None]:
    """Return the class of a message, its fields from the JSON, and the name of the field for the reply ref.

    The reply field is the first one of type `ActorRef` that is not in the JSON; None if there is none.

    Raises:
        SettingsError: it is not a class with annotated fields, or the JSON does not match them.
    """
    cls = import_object(options.message)
    if not isinstance(cls, type):
        raise SettingsError(f"{cls!r} is not a message class")
    hints = {field.alias: field.annotation for field in fields_of(cls)} if is_data(cls) else {}
    try:
        if is_model(cls):  # a model parses its input itself, with its aliases and validators
            fields = model_input_from_json(options.fields, cls)
        else:
            undecoded = msgspec.json.decode(options.fields, type=dict[str, msgspec.Raw])
            fields = {name: from_json(value, hints[name]) for name, value in undecoded.items()}
    except KeyError as error:
        raise SettingsError(f"{cls.__name__} has no field {error}") from error
    except (ValueError, TypeError, msgspec.MsgspecError) as error:  # in older releases, MsgspecError is not a ValueError
        raise SettingsError(f"{cls.__name__} cannot hold these fields: {error}") from error  # they may contain secrets
    refs = [name for name, hint in hints.items() if name not in fields and runtime_class(hint) is ActorRef]
    return cls, fields, input_name(cls, refs[0]) if refs else None


def _create(cls: type, fields: dict[str, Any]) -> object:
    try:
        return parse_model(cls, fields) if is_model(cls) else cls(**fields)
    except (TypeError, ValueError) as error:
        raise SettingsError(f"cannot create {cls!r}: {with_example(error)}") from error
