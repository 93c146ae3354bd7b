"""A class of a user, and a cattrs converter whose hooks pass its parts back to the converter."""

from typing import Any

import cattrs


class Wrapped:
    """A class that only the hooks of `delegating_converter` can serialise."""

    def __init__(self, parts: Any) -> None:
        self.parts = parts


def delegating_converter(part_type: Any) -> cattrs.Converter:
    """A converter for `Wrapped`, whose parts have the given type."""
    converter = cattrs.Converter()

    @converter.register_unstructure_hook_factory(lambda cls: cls is Wrapped)
    def unstructure(cls: Any, inner: cattrs.Converter) -> Any:
        return lambda value: inner.unstructure(value.parts, unstructure_as=part_type)

    @converter.register_structure_hook_factory(lambda cls: cls is Wrapped)
    def structure(cls: Any, inner: cattrs.Converter) -> Any:
        return lambda plain, _: Wrapped(inner.structure(plain, part_type))

    return converter
