"""The check with which the release workflow refuses a package that is not ready for an index."""

import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.tools.release_check import relative_links

ROOT = Path(__file__).parents[2]
URL = "Project-URL: Source, https://shop.test/source\n"
ABSOLUTE = "Run `pip install shop`, and see the [guide](https://shop.test/guide)."


def check(folder: Path, headers: str, description: str) -> subprocess.CompletedProcess[str]:
    """Run the check on a wheel with this metadata. With ``-S``, it finds only the standard library."""
    wheel = folder / "shop-1-py3-none-any.whl"
    with ZipFile(wheel, "w") as archive:
        archive.writestr("shop-1.dist-info/METADATA", f"Metadata-Version: 2.4\nName: shop\n{headers}\n{description}")
    command = [sys.executable, "-S", "-m", "tests.tools.release_check", str(wheel)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_package_with_an_address_and_absolute_links_passes(tmp_path: Path) -> None:
    result = check(tmp_path, URL, ABSOLUTE)
    assert (result.returncode, result.stderr) == (0, "")


def test_package_without_an_address_is_refused(tmp_path: Path) -> None:
    result = check(tmp_path, "", ABSOLUTE)
    assert result.returncode == 1
    assert "Add [project.urls]" in result.stderr


def test_package_with_a_relative_link_is_refused(tmp_path: Path) -> None:
    result = check(tmp_path, URL, f"{ABSOLUTE}\n\nSee the [changes](CHANGELOG.md).")
    assert result.returncode == 1
    assert result.stderr.endswith("make them absolute: CHANGELOG.md\n")


@pytest.mark.parametrize("address", ["https://example.org/shop", "https://example.com", "https://docs.example.org/shop/"])
def test_package_with_the_address_of_an_example_is_refused(tmp_path: Path, address: str) -> None:
    as_project = check(tmp_path, f"Project-URL: Source, {address}\n", ABSOLUTE)
    as_link = check(tmp_path, URL, f"{ABSOLUTE} See the [changes]({address}).")
    for result in (as_project, as_link):
        assert result.returncode == 1
        assert result.stderr.endswith(f"Write the real one into pyproject.toml: {address}\n")


def test_package_whose_page_does_not_say_how_to_install_it_is_refused(tmp_path: Path) -> None:
    result = check(tmp_path, URL, "A shop.")
    assert result.returncode == 1
    assert "Add `pip install shop` to README.md" in result.stderr


@pytest.mark.parametrize(
    "markdown", ["[a](docs/a.md)", "![a](docs/a.md 'A')", "[`a`](<docs/a.md>)", "[a]: docs/a.md", '<img src="docs/a.md">']
)
def test_each_form_of_a_relative_link_is_found(markdown: str) -> None:
    assert relative_links(markdown) == ["docs/a.md"]


@pytest.mark.parametrize(
    "markdown", ["[a](#install)", "[a](mailto:a@example.org)", "`Key[int](a)`", "```\nKey[int](a)\n```"]
)
def test_anchors_addresses_and_code_are_not_relative_links(markdown: str) -> None:
    assert relative_links(markdown) == []
