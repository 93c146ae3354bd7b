"""A shop with carts and orders. Start it from the root of the checkout, and open http://127.0.0.1:8000 in two windows:

    uvicorn examples.web_api.app:app --workers 3

Each worker is a node, and all workers with the same store form one cluster. Kill one: nothing is lost. The store is the
file shop.db, or the PostgreSQL database in the variable DATABASE_URL.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal

from fastapi import Depends, FastAPI, Header, Request, Response
from fastapi.responses import FileResponse

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, web

PRICES = {"tea": 450, "coffee": 790, "honey": 620, "biscuits": 280}  # in cents
PACKING_TIME = timedelta(seconds=10)
CART_LIFETIME = timedelta(days=7)

Status = Literal["unknown", "open", "shipped", "cancelled"]


# --- Errors: the caller gets the name of the class and the fields ---------------------------------------------------------


@dataclass
class UnknownProduct(ApplicationError):
    product: str


class EmptyCart(ApplicationError):
    pass


@dataclass
class NotOpen(ApplicationError):
    status: Status


# --- Events: the page is built from them ----------------------------------------------------------------------------------


@dataclass
class CartChanged:
    items: dict[str, int]


@dataclass
class OrderChanged:
    order_id: str
    status: Status
    total: int


# --- Entities: each method is a transaction -------------------------------------------------------------------------------


@dataclass
class CartState:
    items: dict[str, int] = field(default_factory=dict)
    orders: int = 0


class Cart(Entity[CartState]):
    """The cart of one user, whose name is its id."""

    async def add(self, product: str) -> dict[str, int]:
        if product not in PRICES:
            raise UnknownProduct(product)
        self.state.items[product] = self.state.items.get(product, 0) + 1
        self.ctx.emit(CartChanged(self.state.items))
        self.ctx.schedule("expiry", CART_LIFETIME, self.clear)  # replaces the earlier timer
        return self.state.items

    async def clear(self) -> None:
        self.state.items = {}
        self.ctx.emit(CartChanged({}))
        self.ctx.unschedule("expiry")

    async def check_out(self) -> str:
        if not self.state.items:
            raise EmptyCart
        self.state.orders += 1
        order_id = f"{self.ctx.id}/{self.state.orders}"
        self.ctx.tell(self.ctx.entity(Order, order_id).place, self.ctx.id, self.state.items)  # takes effect exactly once
        await self.clear()
        return order_id

    async def report(self, change: OrderChanged) -> None:
        """Add the change of an order to the events of the cart, so that a page needs only one stream."""
        self.ctx.emit(change)


@dataclass
class OrderState:
    user: str = ""
    items: dict[str, int] = field(default_factory=dict)
    total: int = 0
    status: Status = "unknown"


class Order(Entity[OrderState], index=["status"]):
    async def place(self, user: str, items: dict[str, int]) -> None:
        self.state = OrderState(user, items, sum(PRICES[product] * count for product, count in items.items()))
        self.ctx.schedule("shipping", PACKING_TIME, self.ship)  # fires also after a restart of all workers
        self._set_status("open")

    async def ship(self) -> None:
        self._set_status("shipped")

    async def cancel(self) -> None:
        if self.state.status != "open":
            raise NotOpen(self.state.status)
        self.ctx.unschedule("shipping")
        self._set_status("cancelled")

    def _set_status(self, status: Status) -> None:
        self.state.status = status
        self.ctx.tell(self.ctx.entity(Cart, self.state.user).report, OrderChanged(self.ctx.id, status, self.state.total))


# --- The web API ----------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with ClusteredActorSystem("shop", store=os.environ.get("DATABASE_URL", "shop.db")) as system:
        system.serve(Cart)
        system.serve(Order)
        yield {"system": system}


app = FastAPI(lifespan=lifespan)
web.install(app, statuses={UnknownProduct: 404})  # other application errors get 409


async def get_system(request: Request) -> ClusteredActorSystem:
    system: ClusteredActorSystem = request.state.system
    return system


System = Annotated[ClusteredActorSystem, Depends(get_system)]
Key = Annotated[str | None, Header(alias="Idempotency-Key")]  # a request that is repeated with its key takes effect once


@app.get("/", include_in_schema=False)
async def page() -> Response:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.get("/products")
async def products() -> dict[str, int]:
    return PRICES


@app.post("/carts/{user}/items/{product}")
async def add(system: System, user: str, product: str, key: Key = None) -> dict[str, int]:
    return await system.entity(Cart, user, idempotency_key=key).add(product)


@app.delete("/carts/{user}/items")
async def clear(system: System, user: str, key: Key = None) -> None:
    await system.entity(Cart, user, idempotency_key=key).clear()


@app.post("/carts/{user}/checkout")
async def check_out(system: System, user: str, key: Key = None) -> str:
    return await system.entity(Cart, user, idempotency_key=key).check_out()


@app.get("/carts/{user}/events")
async def events(system: System, user: str, request: Request) -> Response:
    return web.event_stream(request, system.entity(Cart, user), CartChanged, OrderChanged)


@app.get("/orders")
async def orders(system: System, status: Status = "open", user: str = "") -> dict[str, OrderState]:
    found = system.find(Order, prefix=f"{user}/" if user else "", status=status)
    return {order_id: order async for order_id, order in found}


@app.post("/orders/{user}/{number}/cancel")
async def cancel(system: System, user: str, number: int, key: Key = None) -> None:
    await system.entity(Order, f"{user}/{number}", idempotency_key=key).cancel()
