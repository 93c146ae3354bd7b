"""An app of Flask that uses its client while it is imported, which `gunicorn --preload` does before it forks."""

import os

from flask import Flask

from casty_trio import SyncClient
from tests.client.sync_shop import Cart

client = SyncClient(system_name="shop", store=os.environ["DATABASE_URL"])
client.entity(Cart, "flask").call(Cart.add, "warm-up")
app = Flask(__name__)


@app.get("/add")
def add() -> list[int]:
    return [os.getpid(), client.entity(Cart, "flask").call(Cart.add, "tea")]
