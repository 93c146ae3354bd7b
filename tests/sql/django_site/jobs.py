from django.conf import settings
from django.db import connection, transaction

from casty_trio import Backoff, Queue, SyncClient, Workflow, step
from casty_trio.sql import Outbox, first_time_sync
from tests.sql.django_site.models import Invoice

outbox = Outbox(settings.CASTY_STORE)
client = SyncClient(system_name="shop", store=settings.CASTY_STORE)


class Billing(Workflow[int, int], queue=Queue(limit=2)):
    @step(attempts=2, backoff=Backoff(0.01, 0.01))
    def write_invoice(self, order_id: int) -> int:
        with transaction.atomic():
            if first_time_sync(connection, self.ctx.call_id):
                Invoice.objects.create(order_id=order_id)
        if self.ctx.attempt == 1:
            raise ConnectionError("the first attempt fails after its commit")
        return int(Invoice.objects.filter(order_id=order_id).count())

    async def run(self, order_id: int) -> int:
        return await self.write_invoice(order_id)
