"""A shop in four processes: three nodes with carts, accounts and loyalty points, and a front node that starts them."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]

if __name__ == "__main__":
    subprocess.run([sys.executable, "-m", "examples.shop.front"], cwd=ROOT, check=True)
