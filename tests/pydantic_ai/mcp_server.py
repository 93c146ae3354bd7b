"""An MCP server on standard input and output. It notes each call in the file that its argument names."""

import sys
from pathlib import Path

from fastmcp import FastMCP

server: FastMCP[None] = FastMCP("orders")


@server.tool
def refund(order: int) -> str:
    with Path(sys.argv[1]).open("a", encoding="utf-8") as file:
        file.write(f"{order}\n")
    return f"order {order} is refunded"


if __name__ == "__main__":
    server.run(show_banner=False, log_level="ERROR")
