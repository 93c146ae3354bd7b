"""The requests that an `Inspector` sends to the path `/$inspection` of a node. Their replies are encoded records.

A client sends a request to its contact. The contact, or the node on which the inspector is used, asks each member for its
`Part` of the answer, and joins the parts.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from casty_trio.serialization.type_names import message

PATH: Final = "/$inspection"

MOST_ROWS: Final = 100
"""The largest ``limit`` of a request."""

Limit: TypeAlias = Annotated[int, Meta(ge=1, le=MOST_ROWS)]
Position: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class _Request(msgspec.Struct, frozen=True, tag=True, tag_field="request"):
    pass


class GetCluster(_Request, frozen=True):
    pass


class GetHistory(_Request, frozen=True):
    pass


class GetTop(_Request, frozen=True):
    limit: Limit
    type: str | None


class GetEntity(_Request, frozen=True):
    type: str
    id: str


class GetTree(_Request, frozen=True):
    node: str | None


class GetDeadLetters(_Request, frozen=True):
    limit: Limit


class GetSetAside(_Request, frozen=True):
    after: Position
    limit: Limit


class GetStore(_Request, frozen=True):
    pass


class Resolve(_Request, frozen=True):
    number: Position
    retry: bool


class Drain(_Request, frozen=True):
    node: str


class Down(_Request, frozen=True):
    node: str


Question: TypeAlias = GetCluster | GetHistory | GetTop | GetEntity | GetTree | GetDeadLetters | GetSetAside | GetStore
Action: TypeAlias = Resolve | Drain | Down
Request: TypeAlias = Question | Action


@message("casty_trio.Inspect")
class Inspect(msgspec.Struct, frozen=True):
    """An encoded `Request`. With ``is_part``, the node answers for itself alone; only nodes may send that."""

    request: bytes
    is_part: bool = False
