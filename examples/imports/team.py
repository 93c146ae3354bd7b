"""The code that the team had before: its tables, its parser, its model and its clients. Nothing here uses casty_trio."""

import os
import time
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import httpx2
from pydantic_ai import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart, UserPromptPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from sqlalchemy import func, make_url, select, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

DATABASE_URL = os.environ.get("DATABASE_URL", "imports.db")
IS_SQLITE = "://" not in DATABASE_URL
API_RATE = int(os.environ.get("API_RATE", "20"))  # requests for labels in a second
MONTHLY_QUOTA = 5000  # documents for each tenant


class Base(MappedAsDataclass, DeclarativeBase, kw_only=True):
    pass


def new_id() -> str:
    """An id that sorts by its time."""
    return f"{time.time_ns() // 1_000_000:x}{uuid.uuid4().hex[:8]}"


class ImportRow(Base):
    __tablename__ = "imports"
    tenant: Mapped[str]
    id: Mapped[str] = mapped_column(primary_key=True, default_factory=new_id)


class DocumentRow(Base):
    __tablename__ = "documents"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)
    import_id: Mapped[str] = mapped_column(index=True)
    name: Mapped[str]
    label: Mapped[str]


def services_client() -> httpx2.AsyncClient:
    """A client for the services at SERVICES_URL. Without this variable, their fakes run in this process."""
    if url := os.environ.get("SERVICES_URL"):
        return httpx2.AsyncClient(base_url=url, timeout=30, headers={"User-Agent": f"imports/{os.getpid()}"})
    from examples.imports import fake

    return httpx2.AsyncClient(base_url="http://fake", transport=httpx2.ASGITransport(fake.app))


http = services_client()
engine = create_async_engine(
    f"sqlite+aiosqlite:///{DATABASE_URL}" if IS_SQLITE else make_url(DATABASE_URL).set(drivername="postgresql+psycopg")
)
sessions = async_sessionmaker(engine)


@asynccontextmanager
async def lifespan() -> AsyncGenerator[None]:
    """Create the team's tables, and close the connections at the end."""
    try:
        async with engine.begin() as connection:
            if not IS_SQLITE:  # several web processes may start together
                await connection.execute(text("SELECT pg_advisory_xact_lock(1)"))
            await connection.run_sync(Base.metadata.create_all)
        yield
    finally:
        await engine.dispose()


def priority(tenant: str) -> int:
    """Paying tenants have the priority 1."""
    return 1 if tenant == "acme" else 0


def parse(document: str) -> str:
    """Return the title of a document. The parser blocks its thread, and it has a bug until PARSER_FIXED is set."""
    time.sleep(0.01)
    title = document.splitlines()[0]
    if title.endswith(".odd") and not os.environ.get("PARSER_FIXED"):
        raise ValueError(f"the parser does not know the format of {title}")
    return title


async def reindex(tenant: str) -> None:
    (await http.post("/reindex", params={"tenant": tenant})).raise_for_status()


async def send_report() -> None:
    (await http.post("/reports")).raise_for_status()


async def count_documents(import_id: str) -> int:
    """Count the documents of an import that are saved."""
    async with sessions() as session:
        return (await session.scalars(select(func.count()).where(DocumentRow.import_id == import_id))).one()


async def email_customer(import_id: str) -> str:
    (await http.post("/emails", params={"import_id": import_id})).raise_for_status()
    return "sent"


async def _respond(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
    """Stands in for a real model: it calls both tools for the import in the prompt, and then reports their results."""
    parts = [part for message in messages for part in message.parts]
    [import_id] = [part.content for part in parts if isinstance(part, UserPromptPart)]
    results = [part.model_response_str() for part in parts if isinstance(part, ToolReturnPart)]
    if len(results) < 2:
        return ModelResponse([ToolCallPart(["count_documents", "email_customer"][len(results)], {"import_id": import_id})])
    return ModelResponse([TextPart(f"Documents imported: {results[0]}. Email to the customer: {results[1]}.")])


model = FunctionModel(_respond)
