"""Builds the Windows installer on Linux. It needs micromamba, uv and NSIS.

    python deploy/windows/build.py [OUTPUT_DIRECTORY]

The installer contains conda-forge's Python, the locked dependencies, the wheel of this checkout, their bytecode and
their licences.
"""

from __future__ import annotations

import io
import json
import shutil
import subprocess
import sys
import tempfile
import zipfile
from importlib import metadata, resources
from pathlib import Path

from trimaran import __version__

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PYTHON_VERSION = "3.14"  # As in python-packages.txt.
# Windows 10 has its own C runtime, whose copy may be redistributed only under further terms. The others are not used.
OMITTED_PACKAGES = frozenset({"ucrt", "tk", "pip", "setuptools", "wheel"})
OMITTED_DIRECTORIES = ("conda-meta", "etc", "include", "libs", "share", "Library", "Scripts", "Tools")
OMITTED_MODULES = ("ensurepip", "idlelib", "pydoc_data", "test", "tkinter", "turtledemo", "venv")


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, cwd=ROOT, stdout=subprocess.DEVNULL)  # noqa: S603


def add_python(python: Path, licenses: Path) -> None:
    """Create a relocatable Python that ignores the user's variables and packages."""
    options = "--quiet --yes --platform win-64 --channel conda-forge"
    run("micromamba", "create", *options.split(), "--prefix", python, "--file", HERE / "python-packages.txt")
    for record in (json.loads(path.read_text()) for path in python.glob("conda-meta/*.json")):
        if record["name"] in OMITTED_PACKAGES:
            for file in record["files"]:
                (python / file).unlink(missing_ok=True)
        elif (texts := Path(record["extracted_package_dir"], "info/licenses")).is_dir():
            shutil.copytree(texts, licenses / record["name"])
        elif record["files"]:
            # A package without a text, such as SQLite in the public domain, names its terms.
            (licenses / record["name"]).mkdir()
            (licenses / record["name"] / "LICENSE.txt").write_text(f"{record['license']}\n")
    # Without an activated environment, Windows finds only the libraries beside the program.
    for library in python.glob("Library/bin/*.dll"):
        library.replace(python / library.name)
    for directory in (
        *OMITTED_DIRECTORIES,
        *(f"Lib/{name}" for name in (*OMITTED_MODULES, "site-packages")),
        "lib",
    ):
        shutil.rmtree(python / directory, ignore_errors=True)
    for unused in (*python.rglob("*.pdb"), python / "DLLs/_tkinter.pyd"):
        unused.unlink(missing_ok=True)
    (python / f"python{PYTHON_VERSION.replace('.', '')}._pth").write_text("Lib\nDLLs\nLib\\site-packages\n")


def add_packages(packages: Path, licenses: Path, scratch: Path) -> None:
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", scratch)
    (wheel,) = scratch.glob("*.whl")
    target = f"--python-platform x86_64-pc-windows-msvc --python-version {PYTHON_VERSION}"
    # PySyncObj has only a source package, which is pure Python.
    options = f"--quiet --link-mode copy {target} --only-binary :all: --no-binary pysyncobj"
    locations = (
        "--python",
        sys.executable,
        "--target",
        packages,
        "--constraints",
        ROOT / "requirements.lock",
    )
    run("uv", "pip", "install", *options.split(), *locations, wheel)
    shutil.rmtree(packages / "bin", ignore_errors=True)
    for origin in packages.glob("*.dist-info/direct_url.json"):  # It names a directory on this machine.
        origin.unlink()
    for distribution in metadata.distributions(path=[str(packages)]):
        add_license(distribution, licenses)


def add_license(distribution: metadata.Distribution, licenses: Path) -> None:
    """Copy the licence texts of a Python package. Exits if it has none."""
    name = distribution.name.lower()
    texts = [
        Path(str(file.locate()))
        for file in distribution.files or ()
        if "licenses" in file.parts or file.name.upper().startswith(("LICEN", "COPYING", "NOTICE"))
    ]
    if not texts and distribution.metadata.get("License-Expression") == "Apache-2.0":
        texts = [ROOT / "LICENSE"]
    if not texts:
        sys.exit(f"{name} includes no licence text, so it cannot be bundled.")
    (licenses / name).mkdir(exist_ok=True)
    for number, text in enumerate(texts):
        shutil.copy(text, licenses / name / (f"{number}-{text.name}" if len(texts) > 1 else text.name))


def compile_modules(library: Path, scratch: Path) -> None:
    """Add the bytecode of all modules, so that the first start does not have to compile them.

    The bytecode is not checked against its source (PEP 552). It therefore stays valid whatever times the installed
    files get, and an import opens one file instead of two. An upgrade replaces the sources and the bytecode together.
    """
    # Bytecode depends on the minor version of Python, but not on the operating system.
    compiler = scratch / "compiler"
    options = "--quiet --yes --channel conda-forge"
    run("micromamba", "create", *options.split(), "--prefix", compiler, f"python={PYTHON_VERSION}")
    for packaged in list(library.rglob("__pycache__")):
        shutil.rmtree(packaged)
    # `-s` keeps the directory of this build out of the bytecode.
    options = "-I -m compileall -q -j 0 --invalidation-mode unchecked-hash"
    run(compiler / "bin/python", *options.split(), "-s", library, library)


def add_command(command: Path, licenses: Path) -> None:
    """Create `trimaran.exe` as pip would: distlib's launcher, a line that names the interpreter, and an archive."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as contents:
        contents.writestr("__main__.py", "from trimaran.__main__ import main\n\nmain()\n")
    launcher = (resources.files("distlib") / "t64.exe").read_bytes()
    command.parent.mkdir()
    command.write_bytes(
        launcher + b"#!<launcher_dir>\\..\\python\\python.exe -X utf8\r\n" + archive.getvalue()
    )
    add_license(metadata.distribution("distlib"), licenses)


def build(output_directory: Path) -> Path:
    """Build the installer, and return its path."""
    installer = output_directory.resolve() / f"Trimaran-{__version__}-windows-x64.exe"
    installer.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        files = Path(scratch, "files")
        (licenses := files / "licenses").mkdir(parents=True)
        add_python(files / "python", licenses)
        add_packages(files / "python/Lib/site-packages", licenses, Path(scratch))
        compile_modules(files / "python/Lib", Path(scratch))
        add_command(files / "bin/trimaran.exe", licenses)
        for name in ("setup_steps.py", "trimaran.ico"):
            shutil.copy(HERE / name, files / "python")
        definitions = {"VERSION": __version__, "FILES": files, "OUTPUT": installer}
        run(
            "makensis",
            "-WX",
            *(f"-D{name}={value}" for name, value in definitions.items()),
            HERE / "installer.nsi",
        )
    return installer


if __name__ == "__main__":
    print(build(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "dist"))
