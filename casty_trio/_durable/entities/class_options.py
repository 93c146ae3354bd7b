"""The options that a program writes as keywords of its class, as in ``class Cart(Entity[Items], timeout=5)``."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from casty_trio.errors import SettingsError


def inherit_options[Options: msgspec.Struct](
    cls: type, keywords: Mapping[str, object], known: Mapping[type, Options], defaults: Options
) -> Options:
    """Combine the keywords of a new class with the options of its nearest base class. The name is not inherited.

    Parameters:
        cls: the new class.
        keywords: its keywords.
        known: the options of the classes that exist already.
        defaults: the options if no base class has any.

    Raises:
        SettingsError: a keyword is not an option.
    """
    fields = defaults.__struct_fields__
    for keyword in keywords.keys() - fields:
        raise SettingsError(f"{cls.__name__} has the unknown option {keyword}=: the options are {', '.join(fields)}")
    inherited = next((known[base] for base in cls.__mro__ if base in known), defaults)
    return replace(inherited, **{"name": "", **keywords})
