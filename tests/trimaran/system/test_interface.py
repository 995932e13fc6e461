"""Both implementations of `trimaran.system` match its declarations.

The tests compare source code, because no system can import both implementations.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from testkit.processes import ROOT

PACKAGE = ROOT / "trimaran/system"
SPLIT_MODULES = sorted(path.name for path in PACKAGE.glob("*.py") if " import *" in path.read_text())


def statements_of(path: Path) -> list[ast.stmt]:
    return ast.parse(path.read_text()).body


def declarations_of(module: str) -> dict[str, ast.stmt]:
    """Return what a module of the interface declares under `if TYPE_CHECKING`, by name."""
    (block,) = (
        statement
        for statement in statements_of(PACKAGE / module)
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING"
    )
    return definitions_in(
        [statement for statement in block.body if not isinstance(statement, ast.ImportFrom)]
    )


def definitions_in(statements: list[ast.stmt]) -> dict[str, ast.stmt]:
    """Return the statement that defines each name. This follows `a = b`, and re-exports with `import a as a`."""
    found: dict[str, ast.stmt] = {}
    for statement in statements:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                found[name] = statement
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.TypeAlias(name=ast.Name(id=name)):
                found[name] = statement
            case ast.Assign(targets=targets, value=ast.Name(id=original)) if original in found:
                found |= {ast.unparse(target): found[original] for target in targets}
            case ast.ImportFrom(module=str(module), names=[ast.alias(name=name, asname=alias)]) if (
                name == alias
            ):
                source = ROOT / f"{module.replace('.', '/')}.py"
                found[name] = definitions_in(statements_of(source))[name]
    return found


def signature_of(definition: ast.stmt) -> str:
    """Return the parameters, defaults and result of a function as its callers see them, or "" for any other name."""
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        return ""
    decorators = {ast.unparse(decorator) for decorator in definition.decorator_list}
    if "property" in decorators:
        return ""
    assert definition.returns is not None
    result = ast.unparse(definition.returns)
    if "contextmanager" in decorators:
        result = result.replace("Iterator", "AbstractContextManager", 1)
    keyword = "async def" if isinstance(definition, ast.AsyncFunctionDef) else "def"
    return f"{keyword} ({ast.unparse(definition.args)}) -> {result}"


def assert_implemented(declared: dict[str, ast.stmt], defined: dict[str, ast.stmt]) -> None:
    assert not declared.keys() - defined.keys(), "these names are not implemented"
    for name, declaration in declared.items():
        definition = defined[name]
        assert signature_of(definition) == signature_of(declaration), name
        # A class may also be an alias of one in the standard library, whose members are not compared.
        if isinstance(declaration, ast.ClassDef) and isinstance(definition, ast.ClassDef):
            assert_implemented(definitions_in(declaration.body), definitions_in(definition.body))


@pytest.mark.parametrize("system", ["posix", "windows"])
@pytest.mark.parametrize("module", SPLIT_MODULES)
def test_an_implementation_has_every_declared_name_with_its_signature(module: str, system: str) -> None:
    assert_implemented(declarations_of(module), definitions_in(statements_of(PACKAGE / system / module)))


@pytest.mark.parametrize("module", SPLIT_MODULES)
def test_a_declaration_has_a_contract_that_no_implementation_repeats(module: str) -> None:
    implementations = "".join((PACKAGE / system / module).read_text() for system in ("posix", "windows"))
    for name, declaration in declarations_of(module).items():
        if isinstance(declaration, ast.FunctionDef | ast.ClassDef):
            contract = ast.get_docstring(declaration)
            assert contract, name
            assert contract.splitlines()[0] not in implementations, name
