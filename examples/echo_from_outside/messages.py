"""The messages. The nodes and the client import this module, so each type has the same name in all processes."""

from dataclasses import dataclass

from casty_trio import ActorRef, ServiceKey, Topic

SYSTEM = "echo-cluster"


@dataclass(frozen=True)
class Echo:
    text: str
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Shout:
    text: str


ECHO: ServiceKey[Echo | Shout] = ServiceKey("echo")
SHOUTS: Topic[Shout] = Topic("shouts")
