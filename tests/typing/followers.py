"""The events of `history` and `follow` have the selected classes."""

from typing import assert_type

from casty_trio import ClusterClient, ClusteredActorSystem
from tests.durable.entities.statements import Entry, Line, Note, Statement


async def on_a_node(system: ClusteredActorSystem, ann: Statement) -> None:
    assert_type(await anext(system.history(ann, Line)), tuple[int, Line])
    assert_type(await anext(system.follow(ann, Entry, after=17)), tuple[int, Entry])
    assert_type(await anext(ann.ctx.history(Line)), tuple[int, Line])
    _: tuple[int, Entry] = await anext(system.follow(ann, Line, Note))

    system.follow("ann", Line)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def on_a_client(client: ClusterClient, ann: Statement) -> None:
    assert_type(await anext(client.history(ann, Line)), tuple[int, Line])
    assert_type(await anext(client.follow(ann, Line, after=17)), tuple[int, Line])
