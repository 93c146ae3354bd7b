from django.contrib.auth.models import Group

from casty_trio import Every, Workflow, job


@job(process=True)
def add_group(name: str) -> None:
    Group.objects.create(name=name)


@job
async def rename_groups(name: str) -> None:
    await Group.objects.aupdate(name=name)


@job(schedule=Every(seconds=1))
def tick() -> None:
    Group.objects.get_or_create(name="tick")


class Approval(Workflow[None, None]):
    async def run(self, _: None) -> None:
        await self.ctx.child(add_group, add_group.arguments(await self.ctx.receive(str)))
