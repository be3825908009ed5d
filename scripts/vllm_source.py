"""Resolve names in vLLM's source without importing it, so that the version need not be installed."""

import ast
import functools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
MAX_IMPORT_DEPTH = 8
"""The maximum number of re-exports that a name is followed through."""


@dataclass(frozen=True)
class Definition:
    """A statement that defines a name, and its module."""

    node: ast.stmt
    module: str


class SourceTree:
    """The `vllm` package in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._module = functools.cache(self._parse)

    def resolve(self, symbol: str) -> Definition | None:
        """Return the definition of a dotted name, or None."""
        parts = symbol.split(".")
        for length in range(len(parts) - 1, 0, -1):
            if self._module(module := ".".join(parts[:length])) is None:
                continue
            definition = self._global(module, parts[length])
            for name in parts[length + 1 :]:
                definition = self._member(definition, name) if definition is not None else None
            return definition
        return None

    def has(self, name: str) -> bool:
        """Return True if a dotted name is a module, or a name that a module defines or imports."""
        return self._module(name) is not None or self.resolve(name) is not None

    def attributes(self, definition: Definition) -> set[str]:
        """Return the class and instance attributes of a class, including inherited ones."""
        names: set[str] = set()
        for cls in self._with_bases(definition):
            for statement in _body(cls.node):
                names.update(_defined(statement))
                if isinstance(statement, FUNCTIONS):
                    names.update(_set_on_self(statement))
        return names

    def _parse(self, module: str) -> tuple[Path, ast.Module] | None:
        path = self._directory.joinpath(*module.split("."))
        for file in (path.with_suffix(".py"), path / "__init__.py"):
            if file.is_file():
                return file, ast.parse(file.read_text(encoding="utf-8"))
        return None

    def _global(self, module: str, name: str, depth: int = MAX_IMPORT_DEPTH) -> Definition | None:
        """Find a module-level name, following imports within the tree. Any other import defines its name."""
        parsed = self._module(module)
        if parsed is None or not depth:
            return None
        file, tree = parsed
        for statement in _flat(tree.body):
            if name in _defined(statement):
                return Definition(statement, module)
            if not isinstance(statement, ast.Import | ast.ImportFrom):
                continue
            for alias in statement.names:
                if (alias.asname or alias.name) == name:
                    if isinstance(statement, ast.Import):
                        return Definition(statement, module)
                    source = _source(statement, module, is_package=file.name == "__init__.py")
                    if source.partition(".")[0] != "vllm":
                        return Definition(statement, module)
                    if definition := self._global(source, alias.name, depth - 1):
                        return definition
        return None

    def _member(self, definition: Definition, name: str) -> Definition | None:
        for cls in self._with_bases(definition):
            for statement in _body(cls.node):
                if name in _defined(statement):
                    return Definition(statement, cls.module)
        return None

    def _with_bases(self, definition: Definition) -> Iterator[Definition]:
        yield definition
        for base in definition.node.bases if isinstance(definition.node, ast.ClassDef) else ():
            named = base.value if isinstance(base, ast.Subscript) else base
            if isinstance(named, ast.Name) and (parent := self._global(definition.module, named.id)) is not None:
                yield from self._with_bases(parent)


def parameters(definition: Definition) -> tuple[str, ...] | None:
    """Return a function's parameter names in order, or None if it is not a function."""
    if not isinstance(definition.node, FUNCTIONS):
        return None
    signature = definition.node.args
    vararg = [signature.vararg] if signature.vararg else []
    kwarg = [signature.kwarg] if signature.kwarg else []
    return tuple(
        param.arg for param in (*signature.posonlyargs, *signature.args, *vararg, *signature.kwonlyargs, *kwarg)
    )


def _flat(body: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield a module's statements, including those inside `if` and `try`."""
    for statement in body:
        yield statement
        if isinstance(statement, ast.If | ast.Try):
            yield from _flat(statement.body)
            for handler in statement.handlers if isinstance(statement, ast.Try) else ():
                yield from _flat(handler.body)
            yield from _flat(statement.orelse)


def _body(node: ast.stmt) -> list[ast.stmt]:
    return node.body if isinstance(node, ast.ClassDef) else []


def _defined(statement: ast.stmt) -> set[str]:
    """Return the names that a statement binds."""
    if isinstance(statement, (*FUNCTIONS, ast.ClassDef)):
        return {statement.name}
    targets = statement.targets if isinstance(statement, ast.Assign) else [getattr(statement, "target", None)]
    return {target.id for target in targets if isinstance(target, ast.Name)}


def _set_on_self(method: ast.stmt) -> set[str]:
    return {
        node.attr
        for node in ast.walk(method)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if isinstance(node.value, ast.Name) and node.value.id == "self"
    }


def _source(statement: ast.ImportFrom, module: str, is_package: bool) -> str:
    """Return the absolute name of the module that a statement imports from."""
    if not statement.level:
        return statement.module or ""
    package = module.split(".") if is_package else module.split(".")[:-1]
    package = package[: len(package) - (statement.level - 1)]
    return ".".join([*package, *([statement.module] if statement.module else [])])
