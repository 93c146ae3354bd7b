"""Slow work in a background task of an actor, which receives the result as a message."""

import os
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors


@dataclass(frozen=True)
class Fetch:
    city: str


@dataclass(frozen=True)
class Fetched:
    city: str
    forecast: str


@dataclass(frozen=True)
class Failed:
    reason: str


@dataclass(frozen=True)
class Ping:
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class GetForecasts:
    reply_to: ActorRef[dict[str, str]]


WeatherMsg = Fetch | Fetched | Failed | Ping | GetForecasts


async def fetch(city: str) -> Fetched:
    delay, forecast = {"london": (0.2, "12.5C cloudy"), "tokyo": (0.4, "28.0C sunny")}.get(city, (0.6, ""))
    await anyio.sleep(delay)
    if not forecast:
        raise LookupError(f"no such city: {city}")
    return Fetched(city, forecast)


def weather(forecasts: dict[str, str]) -> Behavior[WeatherMsg]:
    def receive(ctx: ActorContext[WeatherMsg], msg: WeatherMsg) -> Behavior[WeatherMsg]:
        match msg:
            case Fetch(city):
                ctx.pipe_to_self(fetch(city), on_failure=lambda error: Failed(str(error)))
            case Fetched(city, forecast):
                print(f"{city.title()}: {forecast}")
                return weather({**forecasts, city: forecast})
            case Failed(reason):
                print(f"Failed: {reason}")
            case Ping(reply_to):
                reply_to.tell("pong")
            case GetForecasts(reply_to):
                reply_to.tell(forecasts)
        return Behaviors.same()

    return Behaviors.receive(receive)


async def main() -> None:
    async with ActorSystem("weather") as system:
        ref = system.spawn(weather({}), "weather")
        for city in ("tokyo", "narnia", "london"):
            ref.tell(Fetch(city))
        print(await system.ask(ref, Ping), "- with three fetches on their way")
        await anyio.sleep(1)
        print(f"Collected {len(await system.ask(ref, GetForecasts))} forecasts")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
