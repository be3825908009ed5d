"""A static scan: libraries are patched only through the registry, and only as the catalog declares.

It also covers code that only runs on GPUs. tests/contract/patches/test_live_objects.py inspects live objects.
"""

import ast
import functools
import re

import pytest

from elastic_daemon.patches import CATALOG
from tests.support.documents import ROOT

OURS = ("elastic_daemon", "watchdog")

NOT_PATCHES = (
    r"os\.environ\b",
    r"linecache\.cache\b",
    r"torch\._inductor\.config\.",
    r"sys\.\*$",  # standard output and error
    r"vllm\..*\.BreakableCUDAGraphCapture\._tls\.active$",  # thread-local state
)
"""Settings and state of libraries that the daemon may assign."""

OTHER_MECHANISMS = re.compile(r"\.impl$|\.Library$|\.register_\w*hook$|^sys\.modules\.(setdefault|update|pop)$")
WRAPPERS = ("partial", "update_wrapper", "staticmethod", "classmethod", "property", "MethodType")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Module:
    def __init__(self, text):
        self.lines, self.tree = text.splitlines(), ast.parse(text)
        self.nodes = list(ast.walk(self.tree))
        self.imports = {}
        for node in self.nodes:
            if isinstance(node, ast.Import):
                for alias in node.names:
                    top = alias.name.partition(".")[0]
                    self.imports[alias.asname or top] = alias.name if alias.asname else top
            elif isinstance(node, ast.ImportFrom):
                self.imports |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
        self.definitions = {node.name for node in self.nodes if isinstance(node, (*FUNCTIONS, ast.ClassDef))}
        self.aliases = {}
        for node in self.nodes:
            if isinstance(node, ast.For) and isinstance(node.iter, ast.Tuple):
                name, value = node.target, node.iter.elts[0]
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                name, value = getattr(node, "targets", [None])[0] or node.target, node.value
            else:
                continue
            if isinstance(name, ast.Name) and (origin := self.library_name(value)):
                self.aliases[name.id] = origin

    def library_name(self, node):
        """Return the dotted name of an expression that is a library's module or class, or a part of one."""
        if isinstance(node, ast.Name):
            name = self.imports.get(node.id) or self.aliases.get(node.id)
            return None if name is None or name.startswith(OURS) else name
        if isinstance(node, ast.Attribute):
            return (owner := self.library_name(node.value)) and f"{owner}.{node.attr}"
        if isinstance(node, ast.Call) and callee(node) in ("type", "import_module", "resolve_name"):
            return "?"
        return None

    def is_code(self, node, attribute):
        """Return whether a value is a function or class, or is built from the attribute that it replaces."""
        if isinstance(node, ast.Tuple):
            return any(self.is_code(part, attribute) for part in node.elts)
        if isinstance(node, ast.Call):
            wraps = any(isinstance(arg, ast.Attribute) and arg.attr == attribute for arg in node.args)
            return callee(node) in WRAPPERS or (wraps and attribute in library_methods())
        return isinstance(node, ast.Lambda) or (isinstance(node, ast.Name) and node.id in self.definitions)

    def stores(self):
        """Yield (owner, attribute, value, line) for everything that sets or deletes an attribute."""
        for node in self.nodes:
            if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign | ast.Delete):
                for target in getattr(node, "targets", None) or [node.target]:
                    for one in target.elts if isinstance(target, ast.Tuple) else [target]:
                        if isinstance(one, ast.Attribute | ast.Subscript):
                            yield one.value, getattr(one, "attr", "[]"), getattr(node, "value", None), node.lineno
            elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "delattr"):
                yield (
                    node.args[0],
                    (node.args[1].value if isinstance(node.args[1], ast.Constant) else "*"),
                    node.args[-1],
                    node.lineno,
                )
            elif isinstance(node, ast.Call) and callee(node) == "changed" and node.args:
                yield from ((node.args[0], word.arg, word.value, node.lineno) for word in node.keywords)

    def unregistered(self):
        claiming = [
            node for node in self.nodes if isinstance(node, FUNCTIONS) and "patches.claim(" in ast.unparse(node)
        ]
        claimed = {line for node in claiming for line in range(node.lineno, node.end_lineno + 1)}
        for owner, attribute, value, line in self.stores():
            library = self.library_name(owner)
            if library is not None:
                is_patch = not any(re.match(pattern, f"{library}.{attribute}") for pattern in NOT_PATCHES)
            else:
                is_foreign = ast.unparse(owner) != "self" and attribute != "[]" and attribute not in own_attributes()
                is_method = "method-assign" in self.lines[line - 1] or self.is_code(value, attribute)
                is_patch = attribute == "__class__" or (is_foreign and is_method)
            if is_patch:
                yield f"{ast.unparse(owner)}.{attribute}"
        for node in self.nodes:
            if isinstance(node, ast.Call) and node.lineno not in claimed:
                yield from filter(OTHER_MECHANISMS.search, [ast.unparse(node.func)])
        yield from (name for name in self.imports.values() if "mock" in name.split("."))

    def registry_calls(self):
        """Yield the calls that name a patch."""
        for node in self.nodes:
            is_call = isinstance(node, ast.Call) and re.fullmatch(
                r"patches\.\w+|elf\.redirected", ast.unparse(node.func)
            )
            if is_call and isinstance(node.args[0], ast.Constant):
                yield node


def callee(call):
    return ast.unparse(call.func).rpartition(".")[2]


@functools.cache
def sources():
    paths = (path for package in OURS for path in (ROOT / package).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): Module(path.read_text(encoding="utf-8")) for path in paths}


@functools.cache
def own_attributes():
    """Attributes that the project's own classes declare, such as callbacks."""
    names = set()
    for module in sources().values():
        names |= {attribute for owner, attribute, *_ in module.stores() if ast.unparse(owner) == "self"}
        classes = (node for node in module.nodes if isinstance(node, ast.ClassDef))
        names |= {ast.unparse(one.target) for node in classes for one in node.body if isinstance(one, ast.AnnAssign)}
    return names


@functools.cache
def library_methods():
    """Names that are known to be methods of a library: they are patched elsewhere, or overridden."""
    calls = (node for module in sources().values() for node in module.nodes if isinstance(node, ast.Attribute))
    overridden = {node.attr for node in calls if isinstance(node.value, ast.Call) and callee(node.value) == "super"}
    return overridden | {name for patch in CATALOG.values() for name in patch.attributes}


@pytest.mark.long
def test_no_patch_bypasses_the_registry():
    found = {f"{path}: {what}" for path, module in sources().items() for what in module.unregistered()}
    assert not found, "declare it in patches/catalog.py, or use a subclass"


@pytest.mark.long
@pytest.mark.parametrize(
    "code",
    [
        "from vllm import utils\nutils.gemm = other",
        "import torch\ncuda = torch.cuda\ncuda.a, cuda.b = 1, 2",
        "from vllm import A, B\nfor cls in (A, B):\n    cls.limit = 1",
        "from vllm import A\nsetattr(A, name, 1)",
        "from vllm import A\ndel A.method",
        "type(method).supported = True",
        "importlib.import_module('vllm').x = 1",
        "config.__class__ = Other",
        "scheduler.schedule = lambda: None",
        "def schedule(): ...\nscheduler.schedule = schedule",
        "cache.allocate_slots = guarded(cache.allocate_slots)",
        "scheduler.schedule = announced(scheduler.schedule)",
        "with changed(model, forward=partial(f, 1)): ...",
        "import sys\nsys.modules['ray'] = None",
        "sys.modules.setdefault('ray', None)",
        "layer.register_forward_hook(hook)",
        "operators.impl('sigmoid', sigmoid, 'CPU')",
        "from unittest import mock",
    ],
)
def test_the_scan_finds_each_mechanism(code):
    assert list(Module(code).unregistered())


@pytest.mark.long
def test_each_call_matches_the_catalog_and_each_patch_is_installed():
    installed = {}
    for path, module in sources().items():
        for call in module.registry_calls():
            patch, names = CATALOG[call.args[0].value], [word.arg for word in call.keywords]
            if callee(call) == "is_needed":
                continue
            is_dynamic = callee(call) == "claim" or None in names
            installed.setdefault(patch.id, set()).update(patch.attributes if is_dynamic else names)
            for name in filter(None, names):
                assert name in patch.attributes, (path, patch.id, name)
                if isinstance(call.args[1], ast.Name | ast.Attribute) and (owner := module.library_name(call.args[1])):
                    declared = {target.replace(":", ".") for target in patch.targets}
                    assert owner == "?" or f"{owner}.{name}" in declared, (path, patch.id, owner)
    assert installed == {patch.id: set(patch.attributes) for patch in CATALOG.values()}
