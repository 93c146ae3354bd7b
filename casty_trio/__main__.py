"""``python -m casty_trio``. The commands are in `casty_trio._cli.commands`."""

import sys

from casty_trio._cli.commands import main

if __name__ == "__main__":
    sys.exit(main())
