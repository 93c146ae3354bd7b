"""A node whose messages contain pydantic models, for the command-line tests."""

from dataclasses import dataclass

import pydantic

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem


class Site(pydantic.BaseModel):
    url: pydantic.HttpUrl = pydantic.Field(alias="homePage")
    token: pydantic.SecretStr = pydantic.Field(min_length=3)


class Visit(pydantic.BaseModel):
    site: Site
    reply_to: ActorRef[Site] = pydantic.Field(alias="replyTo")


@dataclass(frozen=True)
class Rekey:
    site: Site
    token: pydantic.SecretStr
    reply_to: ActorRef[str]


def site(entity_id: str) -> Behavior[Visit | Rekey]:
    def receive(ctx: ActorContext[Visit | Rekey], message: Visit | Rekey) -> None:
        if isinstance(message, Visit):
            message.reply_to.tell(message.site)
        else:
            message.reply_to.tell(f"{message.site.token.get_secret_value()} {message.token.get_secret_value()}")

    return Behaviors.receive(receive)


def spawn_site(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(site, num_shards=1), "site")
