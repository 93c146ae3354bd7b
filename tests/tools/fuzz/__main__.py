"""`python -m tests.tools.fuzz [TARGET] [--seconds N] [--keep]`: search for harmful input with atheris.

Each target runs in its own process, because libFuzzer ends its process. The last line of the output names the folder with
the harmful inputs. When you fix the bug, add the input to the corpus, as a line in hexadecimal.
"""

import argparse
import itertools
import subprocess
import sys
import tempfile
from hashlib import sha256
from pathlib import Path

MAX_LENGTH = 4096
"""Maximum length of an input in bytes. Short inputs allow more runs in the same time."""
CORPUS_SIZE = 20_000
"""Maximum size of the corpus of a target in bytes. The shortest inputs are kept."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.fuzz", description=__doc__)
    parser.add_argument("target", nargs="?", help="frames, handshake, bodies or membership (default: all)")
    parser.add_argument("--seconds", type=int, default=300, help="for each target (default: %(default)s)")
    parser.add_argument("--keep", action="store_true", help="write the new inputs into the corpus")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.folder is not None:
        fuzz(options.target, options.folder, options.seconds)
    from tests.tools.fuzz.targets import TARGETS

    failed = [name for name in TARGETS if options.target in (None, name) and run(name, options.seconds, options.keep)]
    if failed:
        print("harmful inputs for:", ", ".join(failed))
    return len(failed)


def run(target: str, seconds: int, keep: bool) -> int:
    """Fuzz one target in its own process, and return the exit code."""
    from tests.tools.fuzz.targets import CORPUS, corpus, seeds

    folder = Path(tempfile.mkdtemp(prefix=f"fuzz-{target}-"))
    path = CORPUS / f"{target}.txt"
    for data in [*(corpus(target) if path.exists() else ()), *seeds(target)]:
        (folder / sha256(data).hexdigest()).write_bytes(data)
    command = [sys.executable, "-m", "tests.tools.fuzz", target, "--seconds", str(seconds), "--folder", str(folder)]
    code = subprocess.run(command, check=False).returncode
    print(f"{target}: ended with {code}; inputs are in {folder}")
    if keep:
        found = sorted((file.read_bytes() for file in folder.iterdir() if not file.name.startswith("harm-")), key=len)
        sizes = itertools.accumulate(map(len, found))
        kept = [data for data, size in zip(found, sizes, strict=True) if data and size <= CORPUS_SIZE]
        path.write_text("".join(f"{data.hex()}\n" for data in kept), encoding="ascii")
    return code


def fuzz(target: str, folder: Path, seconds: int) -> None:
    """Run libFuzzer, which ends this process."""
    import atheris

    with atheris.instrument_imports(include=["casty_trio"]):
        from tests.tools.fuzz.targets import TARGETS
    arguments = [str(folder), f"-max_total_time={seconds}", f"-max_len={MAX_LENGTH}", f"-artifact_prefix={folder}/harm-"]
    atheris.Setup([sys.argv[0], *arguments, "-rss_limit_mb=2048", "-timeout=10", "-print_final_stats=1"], TARGETS[target])
    atheris.Fuzz()


if __name__ == "__main__":
    sys.exit(main())
