"""Makes the pictures of the dashboard in the documentation: ``python -m tests.web.dashboard.picture``.

It needs Chromium and the font Inter (``apt-get install chromium fonts-inter``). The example runs for five minutes.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from base64 import b64decode
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from playwright.sync_api import sync_playwright

from tests.cluster.membership.chaos.processes import reserve_ports
from tests.web.dashboard.mail import run_job, send_invoice, send_reminder
from tests.web.dashboard.nodes import TOKEN, running_nodes
from tests.web.server import ROOT

FOLDER = ROOT / "docs" / "pictures"


def take_picture(url: str, last_region: str, name: str) -> None:
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser:
        page = browser.new_page(viewport={"width": 1200, "height": 1000})
        page.goto(url)
        box = page.get_by_role("region", name=last_region).bounding_box()
        assert box is not None
        clip = {"x": 0, "y": 0, "width": 1200, "height": box["y"] + box["height"] + 24, "scale": 1.5}
        options = {"format": "webp", "quality": 85, "clip": clip, "captureBeyondViewport": True}
        (FOLDER / name).write_bytes(
            b64decode(page.context.new_cdp_session(page).send("Page.captureScreenshot", options)["data"])
        )


def draw_list() -> None:
    with TemporaryDirectory() as folder:
        outage = Path(folder, "outage")
        os.environ["MAIL_OUTAGE"] = str(outage)
        with running_nodes(Path(folder), 1, "tests.web.dashboard.mail:serve") as node:
            for number, customer in enumerate(["acme", "zenith", "nordwind", "acme", "zenith"]):
                if number == 3:
                    outage.touch()
                node.portal.call(
                    run_job, node.client, send_invoice if number % 2 else send_reminder, customer, 1041 + number
                )
                time.sleep(2)
            take_picture(f"{node.urls['n1']}workflows?token={TOKEN}", "Workflows", "workflow-list.webp")


def draw_overview(seconds: float) -> None:
    with reserve_ports(3, Random()) as ports:
        command = [sys.executable, "examples/dashboard/run.py", "--incident=stuck", "--ports", *map(str, ports)]
        with subprocess.Popen(command, cwd=ROOT, env={**os.environ, "CASTY_HTTP_TOKEN": TOKEN}) as example:
            try:
                time.sleep(seconds)
                take_picture(f"http://127.0.0.1:{ports[0]}/?token={TOKEN}", "Types", "dashboard.webp")
            finally:
                example.terminate()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Make the pictures of the dashboard in docs/pictures/.")
    parser.add_argument("--seconds", type=float, default=310, help="how long the example runs before (default: 310)")
    draw_overview(parser.parse_args().seconds)
    draw_list()
