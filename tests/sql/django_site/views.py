import os

from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from tests.sql.django_site.jobs import Billing, client, outbox
from tests.sql.django_site.models import Order


def place_order(request: HttpRequest, total: int) -> JsonResponse:
    with transaction.atomic():
        order = Order.objects.create(total=total)
        outbox.start_sync(connection, Billing, str(order.pk), order.pk)
        if not total:
            transaction.set_rollback(True)
    return JsonResponse({"id": order.pk, "process": os.getpid()})


def count_invoices(request: HttpRequest, order_id: int) -> JsonResponse:
    return JsonResponse({"invoices": client.workflow(Billing, str(order_id)).result(timeout=60)})


urlpatterns = [path("orders/<int:total>", place_order), path("invoices/<int:order_id>", count_invoices)]
