"""The chat example and its fake model, each under uvicorn."""

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import mkdtemp

from tests.web.server import Server, uvicorn


@contextmanager
def fake_server(folder: Path) -> Generator[Server]:
    with uvicorn("examples.chat.fake:app", Path(mkdtemp(dir=folder))) as server:
        yield server


def chat_server(folder: Path, fake: Server, store: str = "", model: str = "fake") -> AbstractContextManager[Server]:
    """One node, with a port and a log of its own."""
    variables = {"OPENAI_BASE_URL": f"{fake.url}/v1", "OPENAI_API_KEY": "none", "OPENAI_MODEL": model}
    variables["TOOLS_URL"] = f"{fake.url}/tools"
    return uvicorn("examples.chat.app:app", Path(mkdtemp(dir=folder)), store=store, variables=variables)
