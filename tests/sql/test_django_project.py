"""A Django project under gunicorn, with a node in another process."""

import json
from pathlib import Path

import httpx
import pytest

from tests.sql.sessions import django_database
from tests.stores.postgres import new_database, query
from tests.web.server import PATIENCE, web_server

PROJECT = "tests.sql.django_site"
GUNICORN = (
    f"gunicorn --preload --workers 2 --threads 2 --max-requests 8 --no-control-socket -b 127.0.0.1:{{port}} {PROJECT}.wsgi"
)


@pytest.mark.servers
def test_views_start_work_in_their_transactions_and_steps_write_once(tmp_path: Path) -> None:
    """J10, J11, J12."""
    store = new_database()
    variables = {"DJANGO_SETTINGS_MODULE": f"{PROJECT}.settings", "DJANGO_DATABASE": json.dumps(django_database(store))}
    node = f"casty_trio node --system shop --store '{store}' {PROJECT}.worker:Billing"
    (tmp_path / "node").mkdir()
    with (
        web_server(GUNICORN, tmp_path, store=store, variables=variables) as server,
        httpx.Client(base_url=server.url, timeout=PATIENCE, headers={"Connection": "close"}) as http,
    ):
        replies = [server.get(http, f"/orders/{total}").json() for total in [30, 0] * 6]  # no node runs, and 0 rolls back
        orders = [1, *(reply["id"] for reply in replies[::2])]
        with web_server(node, tmp_path / "node", store=store, variables=variables) as worker:
            count = "SELECT count(*) FROM django_site_invoice"
            worker.wait_until(lambda: query(store, count) == [(len(orders),)], "invoices are missing")
            assert [server.get(http, f"/invoices/{each}").json() for each in orders] == [{"invoices": 1}] * len(orders)
            orders.append(server.get(http, "/orders/30").json()["id"])
            assert server.get(http, f"/invoices/{orders[-1]}").json() == {"invoices": 1}
        server.stop()
    assert len({reply["process"] for reply in replies}) > 1
    assert sorted(int(each) for (each,) in query(store, "SELECT id FROM casty_run WHERE kind = 'Billing'")) == orders
    assert [each for (each,) in query(store, "SELECT order_id FROM django_site_invoice ORDER BY 1")] == orders
    assert "Traceback" not in server.log
