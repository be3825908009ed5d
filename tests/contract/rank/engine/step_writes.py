"""Finds the state that vLLM's models and model runners keep, by parsing their sources without importing them."""

import ast
import functools
import importlib.util
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

VLLM = Path(*(importlib.util.find_spec("vllm").submodule_search_locations))

STEP = ("forward", "__call__", "apply", "embed_input_ids", "embed_multimodal", "compute_logits")
"""The methods that a model runner calls in a step, and that layers call on each other."""

MODELS = ("model_executor/models", "models", "model_executor/layers")

NOT_SERVED = re.compile(
    r"/(amd|xpu|ops|lora|quantization|prepare_finalize|specialized_decode|deepseek_v4|deepseek_v41|kimi_k3)/"
    r"|mtp|dspark|dflash|warmup|xpu_"
)
"""Other devices, kernels, other dispatch backends, speculation, and models and flags that are refused at startup."""

MUTATORS = {"add", "append", "appendleft", "clear", "copy_", "extend", "fill_", "insert", "pop", "setdefault", "update"}
MUTATORS |= {"discard", "popitem", "popleft", "remove", "zero_"}


@functools.cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


EXPERTS = re.compile("FusedMoE|MixtureOfExperts")


def imported(path: Path) -> Iterator[str]:
    """Yield the files that a file may import. An imported name may be a module, so not all of them exist."""
    package = path.relative_to(VLLM.parent).parts
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.ImportFrom) and (node.level or (node.module or "").startswith("vllm.")):
            base = "/".join([*(package[: -node.level] if node.level else ()), *(node.module or "").split(".")])
            for module in (base, *(f"{base}/{alias.name}" for alias in node.names)):
                yield f"{module}.py"
                yield f"{module}/__init__.py"


def model_files() -> set[Path]:
    """Return the files of MoE models, and of everything that they import."""
    candidates = {
        str(path.relative_to(VLLM.parent)): path
        for directory in MODELS
        for path in (VLLM / directory).rglob("*.py")
        if not NOT_SERVED.search(str(path))
    }
    todo = [path for path in candidates.values() if EXPERTS.search(path.read_text())]
    result: set[Path] = set()
    while todo:
        if (path := todo.pop()) not in result:
            result.add(path)
            todo += (candidates[name] for name in imported(path) if name in candidates)
    return result


def attribute(node: ast.AST) -> str | None:
    """Return `x` for self.x, self.x[i], self.x.y and so on."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "self":
            return node.attr
        node = node.value
    return None


def written(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the attributes of `self` that the nodes assign or modify in place."""
    targets: list[ast.AST] = []
    for node in nodes:
        if isinstance(node, ast.Assign):
            targets += [part for target_node in node.targets for part in getattr(target_node, "elts", [target_node])]
        elif isinstance(node, ast.AugAssign | ast.AnnAssign):
            targets.append(node.target)
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in MUTATORS:
            targets.append(node.func.value)
    return {name for target in targets if (name := attribute(target))}


def written_in_steps() -> set[str]:
    """Return each "Class.attribute" that a step may write. Calls are resolved by method name only."""
    methods: dict[str, list[tuple[str, ast.FunctionDef]]] = defaultdict(list)
    for path in model_files():
        for node in ast.walk(tree(path)):
            if isinstance(node, ast.ClassDef):
                for member in node.body:
                    if isinstance(member, ast.FunctionDef) and member.name != "__init__":
                        methods[member.name].append((node.name, member))
    todo, reached, result = list(STEP), set[str](), set[str]()
    while todo:
        if (called := todo.pop()) in reached:
            continue
        reached.add(called)
        for owner, method in methods.get(called, ()):
            nodes = list(ast.walk(method))
            result |= {f"{owner}.{name}" for name in written(nodes)}
            todo += (node.attr for node in nodes if isinstance(node, ast.Attribute) and node.attr in methods)
    return result


def held(file: str, class_name: str) -> set[str]:
    """Return the attributes of a class that are initialized to None, a container, or a new object."""
    (result,) = (
        node for node in ast.walk(tree(VLLM / file)) if isinstance(node, ast.ClassDef) and node.name == class_name
    )
    names: set[str] = set()
    for node in ast.walk(result):
        if isinstance(node, ast.Assign | ast.AnnAssign) and _holds(node.value):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names |= {target.attr for target in targets if isinstance(target, ast.Attribute) and attribute(target)}
    return names


def _holds(value: ast.AST | None) -> bool:
    if isinstance(value, ast.Call):
        callee = getattr(value.func, "id", getattr(value.func, "attr", ""))
        return callee in ("set", "dict", "list", "deque", "defaultdict") or callee[:1].isupper()
    return isinstance(value, ast.Dict | ast.List | ast.Set) or (isinstance(value, ast.Constant) and value.value is None)
