"""What vLLM's models and model runners keep on themselves, read from their sources; nothing of it is imported."""

from __future__ import annotations

import ast
import functools
import importlib.util
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

VLLM = Path(*(importlib.util.find_spec("vllm").submodule_search_locations))

STEP = ("forward", "__call__", "apply", "embed_input_ids", "embed_multimodal", "compute_logits")
"""What a model runner calls of a model in a step, and layers of one another."""

MODELS = ("model_executor/models", "models", "model_executor/layers")

NOT_SERVED = re.compile(
    r"/(amd|xpu|ops|lora|quantization|prepare_finalize|specialized_decode|deepseek_v4|deepseek_v41|kimi_k3)/"
    r"|mtp|dspark|dflash|warmup|xpu_"
)
"""Other devices, kernels, other ways to dispatch, speculation, and models and flags that the start refuses."""

CHANGES = {"add", "append", "appendleft", "clear", "copy_", "extend", "fill_", "insert", "pop", "setdefault", "update"}
CHANGES |= {"discard", "popitem", "popleft", "remove", "zero_"}


@functools.cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


EXPERTS = re.compile("FusedMoE|MixtureOfExperts")


def imported(path: Path) -> Iterator[str]:
    """Files that a file may import from, if they are there: of a name, it is not known whether it is a module."""
    package = path.relative_to(VLLM.parent).parts
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.ImportFrom) and (node.level or (node.module or "").startswith("vllm.")):
            base = "/".join([*(package[: -node.level] if node.level else ()), *(node.module or "").split(".")])
            for module in (base, *(f"{base}/{alias.name}" for alias in node.names)):
                yield f"{module}.py"
                yield f"{module}/__init__.py"


def model_files() -> set[Path]:
    """Models with expert layers, and all that they are made of."""
    every = {
        str(path.relative_to(VLLM.parent)): path
        for folder in MODELS
        for path in (VLLM / folder).rglob("*.py")
        if not NOT_SERVED.search(str(path))
    }
    todo = [path for path in every.values() if EXPERTS.search(path.read_text())]
    found: set[Path] = set()
    while todo:
        if (path := todo.pop()) not in found:
            found.add(path)
            todo += (every[name] for name in imported(path) if name in every)
    return found


def attribute(node: ast.AST) -> str | None:
    """`x` of self.x, self.x[i], self.x.y and so on."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "self":
            return node.attr
        node = node.value
    return None


def written(nodes: Iterable[ast.AST]) -> set[str]:
    """Attributes of `self` that the code of a method assigns or changes in place."""
    targets: list[ast.AST] = []
    for node in nodes:
        if isinstance(node, ast.Assign):
            targets += [part for each in node.targets for part in getattr(each, "elts", [each])]
        elif isinstance(node, ast.AugAssign | ast.AnnAssign):
            targets.append(node.target)
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in CHANGES:
            targets.append(node.func.value)
    return {name for target in targets if (name := attribute(target))}


def written_in_steps() -> set[str]:
    """ "Class.attribute" of whatever a step of a model may write: methods are followed by their names alone."""
    methods: dict[str, list[tuple[str, ast.FunctionDef]]] = defaultdict(list)
    for path in model_files():
        for node in ast.walk(tree(path)):
            if isinstance(node, ast.ClassDef):
                for member in node.body:
                    if isinstance(member, ast.FunctionDef) and member.name != "__init__":
                        methods[member.name].append((node.name, member))
    todo, reached, found = list(STEP), set[str](), set[str]()
    while todo:
        if (called := todo.pop()) in reached:
            continue
        reached.add(called)
        for owner, method in methods.get(called, ()):
            nodes = list(ast.walk(method))
            found |= {f"{owner}.{name}" for name in written(nodes)}
            todo += (node.attr for node in nodes if isinstance(node, ast.Attribute) and node.attr in methods)
    return found


def held(file: str, class_name: str) -> set[str]:
    """Attributes of a class that are None or empty at first, or objects of their own."""
    (found,) = (
        node for node in ast.walk(tree(VLLM / file)) if isinstance(node, ast.ClassDef) and node.name == class_name
    )
    names: set[str] = set()
    for node in ast.walk(found):
        if isinstance(node, ast.Assign | ast.AnnAssign) and _holds(node.value):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names |= {target.attr for target in targets if isinstance(target, ast.Attribute) and attribute(target)}
    return names


def _holds(value: ast.AST | None) -> bool:
    if isinstance(value, ast.Call):
        made = getattr(value.func, "id", getattr(value.func, "attr", ""))
        return made in ("set", "dict", "list", "deque", "defaultdict") or made[:1].isupper()
    return isinstance(value, ast.Dict | ast.List | ast.Set) or (isinstance(value, ast.Constant) and value.value is None)
