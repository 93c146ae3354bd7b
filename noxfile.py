"""Sessions for tests, checks, documentation and measurements. Developers and CI use the same ones.

`nox` runs the default sessions, `nox -s tests` runs one session, and `nox -l` lists all of them. Arguments after `--` are
passed to the tool of the session: `nox -s tests -- -k ask -x`.
"""

import os
import shutil
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import nox

nox.needs_version = ">=2025.10.14"
nox.options.default_venv_backend = "uv|virtualenv"  # uv is faster, but optional
nox.options.error_on_missing_interpreters = False  # skips the Python versions that are not installed
nox.options.download_python = "never"  # tests use only installed versions
nox.options.reuse_venv = "yes"  # `nox -R` also skips the installation of packages
os.environ.setdefault("UV_SYSTEM_CERTS", "1")  # as pip does: company proxies have their own certificates

ROOT = Path(__file__).parent
PYTHONS = ["3.11", "3.12", "3.13", "3.14", "3.15"]
USUAL = "not long and not servers"  # they need nothing but packages from PyPI
USUAL_TESTS = ["-m", USUAL]
EXTENDED = "(extended or slow)"  # divides the usual tests between the sessions `tests` and `extended`
WITHOUT_PROGRAMS = ["--ignore=tests/docs", "--ignore-glob=tests/examples/*example*.py"]  # docs and examples run them
PINNED = ["--constraint", "constraints.txt"]
UNPINNED_GROUPS = {"bench", "fuzz", "peers"}  # their packages must not hold back the versions of the others
PROJECT = nox.project.load_toml(ROOT / "pyproject.toml")
PURE = [  # state machines and values
    module.replace(".", "/") + ending
    for contract in PROJECT["tool"]["importlinter"]["contracts"]
    for module in contract.get("source_modules", ())
    for ending in (".py", "/*")
]


def pyenv_folders() -> Iterator[str]:
    """The folders with the newest installed release of each tested Python version, if pyenv is used."""
    versions = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"
    for python in PYTHONS:
        releases = [release for release in versions.glob(f"{python}.*") if release.name.split(".")[-1].isdecimal()]
        if releases:
            yield str(max(releases, key=lambda release: int(release.name.split(".")[-1])) / "bin")


# First on PATH, because pyenv has shims for versions that are not active, and these fail. The last folders have the
# programs for the session `servers`.
SERVERS = [str(ROOT / ".nox" / folder) for folder in ("kubernetes/bin", "prometheus/usr/bin")]
os.environ["PATH"] = os.pathsep.join([*pyenv_folders(), os.environ["PATH"], *SERVERS])


def group(*names: str) -> list[str]:
    """The packages in these dependency groups."""
    return list(nox.project.dependency_groups(PROJECT, *names))


def install(session: nox.Session, *groups: str) -> None:
    """Install the package from its sources, and these dependency groups, with the versions in constraints.txt."""
    session.install(*(PINNED if UNPINNED_GROUPS.isdisjoint(groups) else []), "-e", ".", *group(*groups))


def lowest() -> list[str]:
    """The lowest allowed releases of the dependencies, and of those of all extras."""
    project = PROJECT["project"]
    dependencies = chain(project["dependencies"], *project["optional-dependencies"].values())
    return [dependency.replace(">=", "==") for dependency in dependencies if not dependency.startswith(project["name"])]


def newest() -> str | None:
    """The newest installed Python version, or None for the one that runs nox."""
    return next((python for python in reversed(PYTHONS) if shutil.which(f"python{python}")), None)


def pytest(session: nox.Session, *arguments: str, extra_workers: int = 1) -> None:
    """Run pytest with a worker for each core. Extra workers use the cores while tests wait for other processes."""
    session.env["PYTHONHASHSEED"] = "0"  # so that all processes collect the tests in the same order
    session.env["PYTHONDONTWRITEBYTECODE"] = ""  # processes start in half the time if the compiled code is kept
    session.run("pytest", "-n", str((os.cpu_count() or 1) + extra_workers), "--dist", "worksteal", *arguments)


@nox.session
def tests(session: nox.Session) -> None:
    """Run the quick tests with the Python that runs nox.

    `nox -s tests -- tests/workflows/queues` runs all tests of a folder.
    """
    install(session, "test")
    pytest(session, *(session.posargs or ["-m", f"{USUAL} and not {EXTENDED}"]), extra_workers=0)


@nox.session
def extended(session: nox.Session) -> None:
    """Run the tests with simulated faults and with real processes, and repeat the tests of the upper layers on asyncio."""
    install(session, "test")
    pytest(session, "-m", f"{USUAL} and {EXTENDED}", *session.posargs)


@nox.session(python=PYTHONS)
def matrix(session: nox.Session) -> None:
    """Run the quick and the extended tests with each installed Python version, or with one: `nox -s matrix-3.12`."""
    install(session, "test")
    pytest(session, *(session.posargs or USUAL_TESTS))


@nox.session(default=False)
def servers(session: nox.Session) -> None:
    """Run the tests that need etcd, Kubernetes, Azurite, PgBouncer, Prometheus, Chromium or real web servers."""
    install(session, "test")
    paths = [
        "tests/cli",
        "tests/client",
        "tests/web/dashboard",
        "tests/deploy",
        "tests/wire/discovery",
        "tests/durable/engine",
    ]
    paths += ["tests/examples", "tests/sql", "tests/stores", "tests/web"]
    paths += ["tests/test_leases.py", "tests/test_kubernetes_leases.py"]
    one_api_server = ["--dist", "loadgroup"]  # one process runs all tests that need Kubernetes, and one those of Prometheus
    pytest(session, "-m", "servers", *one_api_server, *paths, *session.posargs)


@nox.session(python=newest())
def long(session: nox.Session) -> None:
    """Run the long tests with one Python version, and the property tests with more examples."""
    install(session, "test")
    session.env["HYPOTHESIS_PROFILE"] = "thorough"
    timeouts = ["-o", "timeout=900", "-o", "faulthandler_timeout=800"]  # seconds for one test on a slow machine
    pytest(session, "-m", "long or hypothesis", *WITHOUT_PROGRAMS, *timeouts, *session.posargs)


@nox.session(python=PYTHONS[0])
def tests_lowest(session: nox.Session) -> None:
    """Run the tests with the lowest allowed releases of the runtime dependencies, including those of the extras."""
    install(session, "test")
    # A second step, because the tools of the tests require newer releases than users need. These tools have to go back, too.
    tools = ["boto3==1.34.0", "fastapi==0.121.0", "joserfc<1.6", "opentelemetry-sdk"]
    tools += ["opentelemetry-instrumentation-fastapi==0.51b0", "opentelemetry-instrumentation-psycopg==0.51b0"]
    session.install(*lowest(), *tools, "pytest-asyncio")
    pytest(session, *(session.posargs or USUAL_TESTS))


@nox.session(python=newest())
def tests_newest(session: nox.Session) -> None:
    """Run the tests with the newest releases of all dependencies, instead of the pinned ones."""
    eager = () if session.venv_backend == "uv" else ("--upgrade-strategy", "eager")  # the default of uv
    session.install("--upgrade", *eager, "-e", ".", *group("test"))
    pytest(session, *(session.posargs or USUAL_TESTS))


@nox.session(venv_backend="uv", default=False)
def wine(session: nox.Session) -> None:
    """Run the programs of the README and the command line with Python for Windows. It needs Wine and micromamba."""
    folder = Path(session.virtualenv.location).resolve()
    python = folder / "windows" / "python" / "python.exe"  # one level higher, it would use the pyvenv.cfg of the session
    packages = python.parent / "Lib" / "site-packages"
    version = "3.11"  # it works with Wine 8
    session.env.update(WINEPREFIX=str(folder / "prefix"), WINEDEBUG="-all")
    session.env["WINEDLLOVERRIDES"] = "mscoree=;mshtml="  # otherwise, Wine offers to download .NET and a browser
    if not python.exists():
        session.run("wine", "winecfg", "-v", "win10", external=True)
        micromamba = ["micromamba", "create", "--yes", "--prefix", str(python.parent), "--platform", "win-64"]
        session.run(*micromamba, "--channel", "conda-forge", f"python={version}", external=True, silent=True)
    target = ["--python-platform=windows", f"--python-version={version}", f"--target={packages}"]
    copies = "--link-mode=copy"  # so that the change below does not reach the cache of uv
    session.install(*PINNED, *target, copies, "--reinstall-package=casty-trio", ".", "pytest", "pytest-timeout")
    # Trio looks for unusual network drivers with a request that Wine does not implement.
    trio_io = packages / "trio" / "_core" / "_io_windows.py"
    trio_io.write_bytes(trio_io.read_bytes().replace(b"WSAIoctls.SIO_BSP_HANDLE_SELECT", b"WSAIoctls.SIO_BASE_HANDLE"))
    session.env["PYTHONDONTWRITEBYTECODE"] = ""  # as in `pytest` above
    tests = ["--noconftest", "tests/windows", *session.posargs]
    # The output goes through a pipe, because Python does not start under Wine if it goes to a file.
    session.log(session.run("wine", str(python), "-m", "pytest", *tests, external=True, silent=True))


@nox.session
def lint(session: nox.Session) -> None:
    """Check style, format, imports and spelling. `nox -s lint -- --fix` corrects style and format."""
    install(session, "lint")
    fix = "--fix" in session.posargs
    session.run("ruff", "check", *(["--fix"] if fix else []), ".")
    session.run("ruff", "format", *([] if fix else ["--check"]), ".")
    session.run("lint-imports", "--no-cache")
    session.run("codespell")


@nox.session
def types(session: nox.Session) -> None:
    """Check the types with mypy and pyright, and that all public names have complete types."""
    install(session, "types")
    session.run("mypy", *(session.posargs or ["casty_trio", "tests", "examples"]))
    session.run("pyright")  # checks the package and tests/typing in strict mode
    session.run("pyright", "--verifytypes", "casty_trio", "--ignoreexternal")


@nox.session
def docs(session: nox.Session) -> None:
    """Build the documentation and run every program in it. `nox -s docs -- serve` shows it while you write."""
    install(session, "docs", "test")
    session.env["NO_MKDOCS_2_WARNING"] = "1"  # the dependency is limited to mkdocs 1
    if session.posargs:
        session.run("mkdocs", *session.posargs)
        return
    # Not with --quiet: it hides the warnings from --strict, too.
    session.run("mkdocs", "build", "--strict", "--site-dir", str(Path(session.create_tmp()) / "site"))
    pytest(session, "-o", "faulthandler_timeout=280", "tests/docs")  # a tutorial takes up to two minutes


@nox.session(default=False)
def pictures(session: nox.Session) -> None:
    """Draw the diagrams and charts in docs/pictures/, from the code and the stored runs of the benchmarks."""
    install(session, "test")
    session.run("python", "-m", "tests.pictures")


@nox.session
def examples(session: nox.Session) -> None:
    """Run every example and compare its output."""
    install(session, "test")
    pytest(session, "-m", "not servers", "tests/examples", "--ignore=tests/examples/test_chat_cluster.py", *session.posargs)


@nox.session(default=False)
def imports(session: nox.Session) -> None:
    """Let the import example process 2 000 documents on PostgreSQL while a worker is killed. It takes some minutes."""
    install(session, "test")
    session.env.update(CASTY_DOCUMENTS="2000", API_RATE="20")
    test = ["tests/examples/test_imports_processes.py", "-k", "postgresql"]
    session.run("pytest", "-rP", "-o", "faulthandler_timeout=1100", *test, *session.posargs)


@nox.session(python=newest())
def coverage(session: nox.Session) -> None:
    """Measure the coverage of lines and branches. The pure modules must have 100 %."""
    install(session, "coverage")
    session.env["COVERAGE_FILE"] = str(session.cache_dir.resolve() / "coverage")  # PostgreSQL cannot use `create_tmp`
    session.env["PYTHONHASHSEED"] = "0"  # as in `pytest` above
    session.env["PYTHONDONTWRITEBYTECODE"] = ""
    session.run("coverage", "erase")
    slow = ["-o", "timeout=600", "-o", "faulthandler_timeout=500"]  # tests take several times as long with coverage
    memory = "test_a_hundred_isolations_leave_no_task_socket_or_memory_behind"  # coverage itself needs memory
    slow.append(f"--deselect=tests/client/test_isolation.py::{memory}")
    tests = ["-n", "auto", "--dist", "worksteal", "-m", "not servers", *WITHOUT_PROGRAMS]
    tests += ["-k", "not in_many_seeds"]  # they take hours, and other tests run the same simulations with a few seeds
    session.run("coverage", "run", "-m", "pytest", *tests, *slow, *session.posargs)
    session.run("coverage", "combine", "--quiet")
    session.run("coverage", "report")
    session.run("coverage", "report", f"--include={','.join(PURE)}", "--fail-under=100")


@nox.session
def mutants(session: nox.Session) -> None:
    """Break one guarantee at a time, and check that its test fails. `nox -s mutants -- L6` does this for one guarantee."""
    install(session, "test")
    session.run("python", "-m", "tests.mutants", *session.posargs)


@nox.session(default=False)
def simulate(session: nox.Session) -> None:
    """Simulate a thousand clusters with faults. A run takes at most half an hour; the next one continues.

    CI runs `nox -s simulate -- --seconds 60`. Arguments after `--` are passed to `python -m tests.sim.swarm`.
    """
    install(session, "test")
    results = Path(session.create_tmp()) / "swarm.jsonl"
    session.run("python", "-m", "tests.sim.swarm", *(session.posargs or ["--results", str(results), "--update-docs"]))


@nox.session(default=False)
def splits(session: nox.Session) -> None:
    """Simulate 200 clusters with long pauses and partitions, and check that each becomes one cluster again."""
    install(session, "test")
    setup = ["--program", "tests.sim.splits:splits", "--swarm", "tests.sim.splits:SWARM"]
    session.run("python", "-m", "tests.sim.swarm", *setup, *(session.posargs or ["--seeds", "0..200"]))


@nox.session(default=False)
def planned(session: nox.Session) -> None:
    """Let nodes of simulated clusters join, leave and restart one after the other, and check that no message is lost.

    The next run continues. The totals are written into docs/reference/reliability.md.
    """
    install(session, "test")
    results = Path(session.create_tmp()) / "planned.jsonl"
    session.run("python", "-m", "tests.sim.planned", "--results", str(results), "--update-docs", *session.posargs)


@nox.session(default=False)
def convergence(session: nox.Session) -> None:
    """Measure the time until members detect a fault, and until all agree on the members again.

    A run takes at most half an hour; the next one continues. The figures are written into docs/reference/reliability.md.
    """
    install(session, "test")
    results = Path(session.create_tmp()) / "convergence.jsonl"
    session.run("python", "-m", "tests.cluster.membership.detector_figures", "--update-docs")
    session.run(
        "python", "-m", "tests.cluster.membership.convergence", "--results", str(results), "--update-docs", *session.posargs
    )


@nox.session(default=False)
def chaos(session: nox.Session) -> None:
    """Kill, pause and disconnect nodes in real processes for twenty minutes, or for three with `-- --minutes 3`.

    The results are added to those of earlier runs, and the totals are written into docs/reference/reliability.md.
    """
    install(session, "test")
    results = Path(session.create_tmp()) / "chaos.jsonl"
    session.run(
        "python", "-m", "tests.cluster.membership.chaos", "--results", str(results), "--update-docs", *session.posargs
    )


@nox.session(default=False)
def entities(session: nox.Session) -> None:
    """Restart and kill real nodes during asks to all their entities. `-- --rounds 1` is shorter; the next run continues.

    The time until entities reply again is written into docs/reference/reliability.md.
    """
    install(session, "test")
    results = Path(session.create_tmp()) / "entities.jsonl"
    arguments = session.posargs or ["--rounds", "3"]
    session.run("python", "-m", "tests.cluster.sharding.processes", "--results", str(results), "--update-docs", *arguments)


@nox.session(default=False)
def durable(session: nox.Session) -> None:
    """Kill real nodes and a PostgreSQL server while clients change durable entities, and look for lost changes.

    It takes ten minutes. `-- --store sqlite --minutes 3` uses another store and takes three.
    """
    install(session, "test")
    session.run("python", "-m", "tests.durable.engine.processes", *(session.posargs or ["--store", "postgres"]))


@nox.session(default=False)
def planted(session: nox.Session) -> None:
    """Add bugs to the membership, search for a seed that finds each, and write the seeds into the documentation."""
    install(session, "test")
    session.run("python", "-m", "tests.sim.planted", *(session.posargs or ["--write", "docs/reference/reliability.md"]))


@nox.session(default=False)
def hostile(session: nox.Session) -> None:
    """Attack a node over real sockets. Other clients must get replies within 100 ms, so the machine must be idle."""
    install(session, "test")
    session.env["CASTY_MAX_ASK_SECONDS"] = "0.1"
    session.run("pytest", "-rP", "tests/cluster/remote/test_attacks.py", *session.posargs)


@nox.session(python=newest(), default=False)
def fuzz(session: nox.Session) -> None:
    """Search for harmful input, five minutes for each target. `nox -s fuzz -- frames --seconds 60` runs one target."""
    install(session, "fuzz")
    session.run("python", "-m", "tests.fuzz", *session.posargs)


@nox.session
def wheel(session: nox.Session) -> None:
    """Build the sdist and, from it, the wheel into dist/. Run the tests of the sdist against the installed wheel."""
    dist, folder = ROOT / "dist", Path(session.create_tmp()).resolve()
    for old in (dist, folder):
        shutil.rmtree(old, ignore_errors=True)
    session.install(*PINNED, *group("build"))
    session.run("python", "-m", "build", "--no-isolation", "--outdir", str(dist))  # so that hatchling is pinned, too
    [sdist], [built] = dist.glob("*.tar.gz"), dist.glob("*.whl")
    session.run("twine", "check", "--strict", str(sdist), str(built))
    session.install(*PINNED, str(built), *group("test"))
    session.install("--force-reinstall", "--no-deps", str(built))  # all builds have the same version
    shutil.unpack_archive(sdist, folder)
    [unpacked] = folder.iterdir()
    shutil.rmtree(unpacked / "casty_trio")
    session.chdir(unpacked)
    session.run("python", "-c", "import casty_trio; assert 'site-packages' in casty_trio.__file__, casty_trio.__file__")
    pytest(session, *(session.posargs or USUAL_TESTS))


@nox.session(default=False)
def pin(session: nox.Session) -> None:
    """Add new dependencies to constraints.txt, and remove unused ones. `nox -s pin -- --upgrade` takes the newest."""
    session.install("uv")
    groups = [f"--group={name}" for name in PROJECT["dependency-groups"] if name not in UNPINNED_GROUPS]
    everywhere = ["--universal", f"--python-version={PYTHONS[0]}"]  # for all platforms and later versions of Python
    output = ["--quiet", "--no-annotate", "--custom-compile-command=nox -s pin", "--output-file=constraints.txt"]
    session.run("uv", "pip", "compile", "pyproject.toml", "--all-extras", *groups, *everywhere, *output, *session.posargs)


@nox.session
def bench(session: nox.Session) -> None:
    """Run two rounds of the benchmarks. `nox -s bench -- --help` lists the options for longer runs."""
    install(session, "bench")
    session.run("python", "-m", "tests.bench", *(session.posargs or ["--quick"]))


@nox.session(python=newest(), default=False)
def peers(session: nox.Session) -> None:
    """Compare entities and workflows with other frameworks. `-- --update-docs` writes the documented tables."""
    install(session, "peers", "bench")
    npm = ["npm", "install", "--ignore-scripts", "--prefix", session.virtualenv.location]
    session.run_install(*npm, "@restatedev/restate-server@1", external=True, silent=True)
    micromamba = ["micromamba", "create", "--yes", "--prefix", str(Path(session.virtualenv.location, "temporal").resolve())]
    session.run_install(*micromamba, "--channel", "conda-forge", "temporalio-cli", external=True, silent=True)
    session.run("python", "-m", "tests.bench", "--rows", "peers*", "--rounds", "3", *session.posargs)
