"""The records of types in real stores, and a rollout of real processes that they stop."""

import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from subprocess import DEVNULL

import anyio
import anyio.to_thread
import pytest
from anyio.abc import Process

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio._cli.commands import main
from casty_trio._stores.store_urls import parse_store
from casty_trio.errors import UsageError
from casty_trio.stores import PostgresStore
from tests.durable.entities.releases import IMPORTS, load
from tests.durable.entities.test_type_records import ACCOUNT, RENAMED_FIELD, UPCASTER
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.real_processes import until
from tests.stores.postgres import new_database, query
from tests.stores.test_layout import new_role

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def deposit(store: str | PostgresStore, source: str, method: str = "use") -> int:
    cls = load(source).StoredAccount
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(cls)
        return await getattr(system.entity(cls, "ann"), method)()


async def check_is_protected(store: str) -> None:
    """The store has a balance of 100, and a record of its class."""
    with pytest.raises(UsageError, match="balance is gone"):
        await deposit(store, RENAMED_FIELD)
    assert await deposit(store, UPCASTER + RENAMED_FIELD) == 200


async def test_copy_has_the_records_of_its_source_and_not_those_of_its_target(tmp_path: Path) -> None:
    source, target, backup = str(tmp_path / "shop.db"), new_database(), str(tmp_path / "backup.db")
    await deposit(source, ACCOUNT)
    async with ClusteredActorSystem("shop", store=target) as system:  # it has only created the tables and a record
        system.serve(cls := load(RENAMED_FIELD).StoredAccount)
        assert not [each async for each in system.find(cls)]

    for pair in ((source, target), (target, backup)):
        assert await anyio.to_thread.run_sync(main, ["state", "copy", *pair]) == 0
    await check_is_protected(target)
    await check_is_protected(backup)


async def test_role_that_may_not_change_tables_keeps_the_records() -> None:
    database = new_database()
    _, restricted = new_role(database)
    query(database, PostgresStore(restricted).migration_script())
    await deposit(PostgresStore(restricted), ACCOUNT)
    await check_is_protected(database)


async def test_store_without_a_record_is_protected_after_one_start(tmp_path: Path) -> None:
    await deposit(path := str(tmp_path / "shop.db"), ACCOUNT)
    store = parse_store(path)
    await store.open()
    assert await store.delete("served type", "StoredAccount")
    await store.close()

    assert await deposit(path, ACCOUNT, "read") == 100
    await check_is_protected(path)


@asynccontextmanager
async def node(folder: Path, source: str, store: str) -> AsyncIterator[Process]:
    """Start a process with a release. It has the files ``ready`` and ``log`` in ``folder``."""
    await anyio.Path(folder).mkdir()
    (folder / "deployed.py").write_text(IMPORTS + source, encoding="utf-8")
    options = ["--system", "shop", "--store", store, "--ready-file", "ready"]
    with (folder / "log").open("wb") as log:
        command = [sys.executable, "-m", "casty_trio", "node", "deployed:StoredAccount", *options]
        async with await anyio.open_process(command, cwd=folder, stdout=DEVNULL, stderr=log) as process:
            try:
                yield process
            finally:
                if process.returncode is None:
                    process.terminate()


@pytest.mark.timeout(180)
async def test_rollout_with_a_renamed_field_ends_at_its_first_node_and_succeeds_after_the_cure(tmp_path: Path) -> None:
    """W16."""
    store = new_database()
    account = load(ACCOUNT).StoredAccount
    balances = Counter[str]()

    async def deposit_to_all(client: ClusterClient, method: str = "use") -> None:
        for name in "abcdefgh":
            balances[name] += 100 if method == "use" else 0
            assert await getattr(client.entity(account, name), method)() == balances[name]

    async def start(name: str, source: str) -> Process:
        process = await nodes.enter_async_context(node(tmp_path / name, source, store))
        await until((tmp_path / name / "ready").exists)
        return process

    async with AsyncExitStack() as nodes:
        old = [await start(name, ACCOUNT) for name in ("old-1", "old-2")]
        async with ClusterClient(system_name="shop", store=store) as client:
            await deposit_to_all(client)
            async with node(tmp_path / "refused", RENAMED_FIELD, store) as refused:
                while refused.returncode is None:
                    assert not (tmp_path / "refused" / "ready").exists()
                    await deposit_to_all(client)
                    await anyio.sleep(0.05)
            last_lines = (tmp_path / "refused" / "log").read_text(encoding="utf-8").splitlines()[-2:]
            assert refused.returncode == 1
            assert '@message("deployed:Money", upcasters=[...])' in " ".join(last_lines)

            for number, process in enumerate(old):
                await deposit_to_all(client, "read")  # a change would store a version that the old nodes cannot read
                await start(f"new-{number}", UPCASTER + RENAMED_FIELD)
                process.terminate()
                assert await process.wait() == 0
            await deposit_to_all(client)
