"""Makes the picture of the dashboard in the documentation: ``python -m tests.web.dashboard.picture``.

It needs Chromium and the font Inter (``apt-get install chromium fonts-inter``). The example runs for five minutes.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from base64 import b64decode
from random import Random

from playwright.sync_api import sync_playwright

from tests.cluster.membership.chaos.processes import reserve_ports
from tests.web.dashboard.nodes import TOKEN
from tests.web.server import ROOT

PICTURE = ROOT / "docs" / "pictures/dashboard.webp"


def take_picture(url: str) -> None:
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser:
        page = browser.new_page(viewport={"width": 1200, "height": 1000})
        page.goto(url)
        types = page.get_by_role("region", name="Types").bounding_box()
        assert types is not None
        clip = {"x": 0, "y": 0, "width": 1200, "height": types["y"] + types["height"] + 24, "scale": 1.5}
        options = {"format": "webp", "quality": 85, "clip": clip, "captureBeyondViewport": True}
        PICTURE.write_bytes(b64decode(page.context.new_cdp_session(page).send("Page.captureScreenshot", options)["data"]))


def main(seconds: float) -> None:
    with reserve_ports(3, Random()) as ports:
        command = [sys.executable, "examples/dashboard/run.py", "--incident=stuck", "--ports", *map(str, ports)]
        with subprocess.Popen(command, cwd=ROOT, env={**os.environ, "CASTY_HTTP_TOKEN": TOKEN}) as example:
            try:
                time.sleep(seconds)
                take_picture(f"http://127.0.0.1:{ports[0]}/?token={TOKEN}")
            finally:
                example.terminate()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Make docs/pictures/dashboard.webp.")
    parser.add_argument("--seconds", type=float, default=310, help="how long the example runs before (default: 310)")
    main(parser.parse_args().seconds)
