"""Finds calls in vLLM's source."""

import ast
import inspect
import textwrap
from typing import Any


def syntax(function: Any) -> ast.AST:
    try:
        return ast.parse(textwrap.dedent(inspect.getsource(inspect.unwrap(function))))
    except OSError:  # Generated code, such as a dataclass constructor.
        return ast.Module([], [])


def calls(function: Any, name: str) -> list[ast.Call]:
    found = [node for node in ast.walk(syntax(function)) if isinstance(node, ast.Call)]
    return [node for node in found if (getattr(node.func, "id", None) or getattr(node.func, "attr", None)) == name]
