"""The documentation agrees with the code."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

import pytest

from testkit.manual import documented_commands, parse_command
from trimaran.client import Client
from trimaran.errors import Exit
from trimaran.rpc.method import RpcNamespace

ROOT = Path(__file__).parents[2]
GLOSSARY_ENTRIES_MAX = 45
MANUAL_WORDS_MAX = 52_000


def test_cli_reference_is_generated_from_the_code() -> None:
    path = ROOT / "docs" / "reference" / "generate_cli.py"
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    assert module.PAGE.read_text(encoding="utf-8") == module.made(), f"run: python {path.relative_to(ROOT)}"


def test_python_reference_lists_every_rpc_namespace() -> None:
    page = (ROOT / "docs" / "reference" / "python-api.md").read_text(encoding="utf-8")
    namespaces = {Client, *RpcNamespace.__subclasses__()}
    declared = {f"{namespace.__module__}.{namespace.__name__}" for namespace in namespaces}
    assert declared <= set(re.findall(r"^::: (\S+)", page, re.MULTILINE))


def test_every_exit_code_is_documented() -> None:
    page = (ROOT / "docs" / "reference" / "exit-codes.md").read_text(encoding="utf-8")
    assert {int(code) for code in re.findall(r"^\| (\d+) \|", page, re.MULTILINE)} == {
        int(exit_code) for exit_code in Exit
    }


def test_glossary_stays_short() -> None:
    page = (ROOT / "docs" / "glossary.md").read_text(encoding="utf-8")
    _header, _separator, *entries = (line for line in page.splitlines() if line.startswith("|"))
    assert len(entries) <= GLOSSARY_ENTRIES_MAX, "define a term that one module owns in its docstring"


def _pages() -> list[Path]:
    return sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "chaos_tests" / "README.md"])


@pytest.mark.parametrize("page", _pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_links_between_documents_resolve(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for target in re.findall(r"\]\(([^)#\s]+)(?:#[^)]*)?\)", text) + re.findall(r'<img src="([^"]+)"', text):
        if "://" not in target and not target.startswith("mailto:"):
            assert (page.parent / target).exists(), f"{page.relative_to(ROOT)} links to {target}"


@pytest.mark.parametrize("page", _pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_files_and_names_of_the_code_in_documents_exist(page: Path) -> None:
    folders = {path.name for path in ROOT.iterdir() if path.is_dir()}
    named = re.findall(r"`([\w.-]+/[\w./-]*)`(?: `(\w+)`)?", page.read_text(encoding="utf-8"))
    for path, name in named:
        if path.split("/")[0] not in folders:
            continue
        assert (ROOT / path).exists(), f"{page.relative_to(ROOT)} names {path}"
        if name:
            source = (ROOT / path).read_text(encoding="utf-8")
            assert re.search(rf"^(class|def|async def) {name}\b", source, re.MULTILINE), (
                f"{path} has no {name}"
            )


@pytest.mark.parametrize("page", _pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_the_commands_in_documents_are_valid(page: Path) -> None:
    if page.name != "cli.md":  # That page has only usage lines.
        for command in documented_commands(page.read_text(encoding="utf-8")):
            parse_command(command)


def test_the_manual_stays_short() -> None:
    generated = ("cli.md", "http.md", "tracker-settings.md")
    words = sum(
        len(page.read_text(encoding="utf-8").split()) for page in _pages() if page.name not in generated
    )
    assert words <= MANUAL_WORDS_MAX


def test_the_pages_that_the_code_names_exist() -> None:
    packages = ("cluster", "peer", "state_machine", "trimaran", "trimaran_cli")
    sources = [file.read_text(encoding="utf-8") for name in packages for file in (ROOT / name).rglob("*.py")]
    named = {page for source in sources for page in re.findall(r"\bdocs/[\w/-]+\.md", source)}
    assert named and {page for page in named if not (ROOT / page).exists()} == set()


def test_make_targets_in_documents_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    campaigns = set(re.findall(r"^campaign\.([a-z-]+) =", makefile, re.MULTILINE))
    for page in _pages():
        named = set(re.findall(r"(?:`|^)make ([a-z-]+)", page.read_text(encoding="utf-8"), re.MULTILINE))
        assert named <= targets, f"{page.relative_to(ROOT)} names make {', '.join(sorted(named - targets))}"
        assert (
            set(re.findall(r"make campaign NAME=([a-z-]+)", page.read_text(encoding="utf-8"))) <= campaigns
        ), page
