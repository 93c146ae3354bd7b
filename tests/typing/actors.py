"""Actors with methods: their start, their proxies and their context."""

from typing import assert_type

from casty_trio import Actor, ActorRef, ActorSystem, Behavior, Behaviors, Call, ClusterClient, SyncClient, Topic

LENGTHS: Topic[int] = Topic("lengths")


class Library(Actor):
    async def lookup(self, uri: str) -> float:
        return 1.0


class Archive(Library):
    pass


class Player(Actor):
    def __init__(self, library: Library) -> None:
        self._library = library

    async def play(self, uri: str) -> float:
        self.ctx.schedule("next", 1, self.play, uri)
        self.ctx.schedule("next", 1, self.play, 7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
        self.ctx.system.pubsub.subscribe(LENGTHS, self.ctx.adapter(self.play))  # type: ignore[misc]  # pyright: ignore[reportArgumentType] # it takes strings
        return await self._library.lookup(uri)


async def starts(system: ActorSystem, player: Player) -> None:
    assert_type(await system.start(Player, await system.start(Archive)), Player)
    await system.start(Player, player)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no library
    await system.start(Player)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # the argument is missing
    await system.start(int)  # type: ignore[type-var]  # pyright: ignore[reportArgumentType] # no actor
    assert_type(Behaviors.of(Player, library=Library()), Behavior[Call[Player]])
    Behaviors.of(Player, archive=None)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue] # no such parameter


async def calls(system: ActorSystem, player: Player) -> None:
    assert_type(await player.play("dawn"), float)
    system.tell(player.play, uri="dawn")
    await player.play(7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
    await player.pause()  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType] # no such method
    player.play("dawn")  # type: ignore[unused-coroutine]  # pyright: ignore[reportUnusedCoroutine] # not awaited
    system.tell(player.play, 7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
    player.ref.tell("dawn")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no call


def ref_of_a_subclass(archive: Archive) -> ActorRef[Call[Library]]:
    return archive.ref


async def clients(client: ClusterClient, sync_client: SyncClient) -> None:
    assert_type(client.proxy(Player, client.entity_ref("players", "ann")), Player)
    player = sync_client.proxy(Player, sync_client.service_ref("/player"))
    assert_type(player.call(Player.play, "dawn"), float)
    player.call(Player.play, 7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
