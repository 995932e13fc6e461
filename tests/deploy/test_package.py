"""The contents and dependencies of the package. `make test-wheel` installs and runs it."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGES = {pattern.split("/")[1] for pattern in PYPROJECT["tool"]["hatch"]["build"]["include"]}


def test_the_wheel_holds_exactly_the_five_packages(tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)],
        cwd=ROOT,
        check=True,
        capture_output=True,
        timeout=120,
    )
    (wheel,) = tmp_path.glob("trimaran-*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    top_level_names = {name.partition("/")[0] for name in names}
    assert {top for top in top_level_names if not top.endswith(".dist-info")} == {
        "state_machine",
        "cluster",
        "peer",
        "trimaran",
        "trimaran_cli",
    }
    assert {"trimaran/py.typed", "trimaran_cli/menu/main.py", "cluster/client/client.py"} <= set(names)
    assert {"peer/web/static/index.html", "peer/web/static/preact.js", "peer/web/pdfjs/pdf.min.mjs"} <= set(
        names
    )
    assert {str(path.relative_to(ROOT)) for path in ROOT.glob("peer/web/static/[!.]*")} <= set(names)
    for pattern in ("peer/web/preact/*.mjs", "peer/web/preact/LICENSE*"):
        assert {str(path.relative_to(ROOT)) for path in ROOT.glob(pattern)} <= set(names)
    assert not [name for name in names if re.search(r"(^|[/_])(conf)?test", name) or name.endswith(".pyc")]


def test_the_declared_dependencies_are_the_imported_ones() -> None:
    imported: set[str] = set()
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                imported.update(alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                imported.add(node.module.partition(".")[0])
    imported.discard("libtorrent")  # The script that imports it declares it.
    imported -= {*PACKAGES, *sys.stdlib_module_names}

    project = PYPROJECT["project"]
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    declared = {Requirement(line).name for lines in lists for line in lines}
    modules = {"argon2-cffi": "argon2", "PyJWT": "jwt"}
    assert imported == {modules.get(name, name.replace("-", "_")) for name in declared}


@pytest.mark.parametrize("lock", sorted(path.name for path in ROOT.glob("requirements*.lock")))
def test_a_lock_file_has_only_hashed_pins_and_names_no_registry(lock: str) -> None:
    entries = (ROOT / lock).read_text().replace("\\\n", "").splitlines()
    for entry in entries:
        assert re.fullmatch(r"\s*#.*|[\w.-]+==\S+ .*--hash=sha256:\w+", entry)
        assert "://" not in entry


def test_the_container_build_context_has_all_that_the_image_needs() -> None:
    included = set(re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE))
    named = re.findall(r"/src/(\S+)", (ROOT / "deploy/container/Containerfile").read_text())
    assert {*PACKAGES, *named} <= included
    # Keys cannot be created in a package, but they can in any other directory.
    assert all((ROOT / name).is_file() or (ROOT / name / "__init__.py").exists() for name in included)


def test_bencoding_does_not_warn_without_its_compiled_extension() -> None:
    program = """
import sys
sys.modules["fastbencode._bencode_rs"] = None  # This makes its import fail.
from trimaran.bencoding import bdecode, bencode
assert bencode.__module__ == "fastbencode._bencode_py"
assert bdecode(bencode({b"a": [1]})) == {b"a": [1]}
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=120)
