"""Parses the YAML file of `vllm serve --config`, in which the daemon's settings and vLLM's flags are mixed.

PyYAML implements YAML 1.1, which reads `0123` as octal and `12:30` as 750, so the loader keeps the text of each value.
"""

import math
import re
from collections.abc import Callable, Collection
from typing import Any, ClassVar

import yaml

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import VLLM_TABLE, FileLayer, SourcedValue, normalize_key
from elastic_daemon.settings.values import TYPOGRAPHIC_QUOTES, TYPOGRAPHIC_QUOTES_HINT, Scalar, Tree, parse_number
from elastic_daemon.settings.vllm_flag_names import TEXT_FLAGS, find_flag

YAML_NAME_IN_ERROR = re.compile(r"\b(alias|anchor|tag|handle) ['\"].*")
"""Matches a name that a YAML error quotes. It may be a secret key that happens to start with `*`, `&` or `!`."""

QUOTES_HINT = "put quotes around a value that begins with *, & or !"

NO_BREAK_SPACE = re.compile(r"[\u00a0\u202f]")

STANDARD_TAG = "tag:yaml.org,2002:"
JSON_EXPONENT = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?[eE][-+]?\d+")
"""A number in JSON and YAML 1.2, but mostly a string in YAML 1.1."""
LEADING_ZERO = re.compile(r"[-+]?0[\d_]+")
IRREGULAR_DIGIT_GROUP = re.compile(r"\d{4}_|_(?!\d{3}(?!\d))")


class _NodeError(yaml.MarkedYAMLError):
    def __init__(self, node: yaml.Node, problem: str) -> None:
        super().__init__(problem=problem, problem_mark=node.start_mark)


class _Loader(yaml.SafeLoader):
    """Loads a `Tree`. Like `yaml.BaseLoader` it has no typed constructors, but it resolves tags and merges `<<`."""

    yaml_constructors: ClassVar[dict[str, Any]] = {}

    def compose_mapping_node(self, anchor: str | None) -> yaml.MappingNode:
        mapping = super().compose_mapping_node(anchor)
        _check_keys(mapping)
        return mapping

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Tree:
        if not node.tag.startswith(STANDARD_TAG) or "python" in node.tag:
            raise _NodeError(node, f"found an unknown tag: {QUOTES_HINT}")
        return super().construct_object(node, deep)

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[str, Tree]:
        self.flatten_mapping(node)
        return {self.construct_scalar(key).text: self.construct_object(value) for key, value in node.value}

    def construct_scalar(self, node: yaml.ScalarNode) -> Scalar:
        if node.style is None and node.value.startswith(TYPOGRAPHIC_QUOTES):
            raise _NodeError(node, TYPOGRAPHIC_QUOTES_HINT)
        return _to_scalar(node)


def from_yaml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the file's layer, with vLLM's flags as `vllm.NAME`, omitting empty ones. Raises ConfigError."""
    layer = FileLayer(known)
    for key, line, tree in _parse(text, path):
        origin, name = f"{path}:{line}", normalize_key(key)
        label = f"{origin}: {key}"
        if name == VLLM_TABLE:
            raise ConfigError(f"{label}: in YAML, vLLM's flags go at the top level, next to the settings")
        if name in known:
            layer.add_setting(name, SourcedValue(_to_setting_value(name, tree, label), origin, label))
        elif isinstance(tree, Scalar) and tree.value is None and not ("." in name and tree.text):
            layer.add_vllm_flag(name, None, origin, label, _check_null(name, tree.text, label))
        else:
            layer.add_vllm_flag(name, None if tree == [] and "." not in name else tree, origin, label)
    return layer.entries


def _to_setting_value(name: str, tree: Tree, label: str) -> str | list[str]:
    """Return the text, which `Settings` validates like a flag's. Commas split no key."""
    if tree == [] or (isinstance(tree, Scalar) and tree.value in (None, "")):
        return ""
    items = tree if isinstance(tree, list) else [tree]
    texts = [item.text for item in items if isinstance(item, Scalar)]
    if len(texts) < len(items):
        raise ConfigError(f"{label}: expected no nested values; put quotes around text that has brackets or `: `")
    return texts if isinstance(tree, list) or name == "api_key" else texts[0]


def _check_null(name: str, text: str, label: str) -> tuple[str, ...]:
    """Return the warnings about a null, which leaves a flag unset although `null` and `~` could be its value."""
    flag = find_flag(name)
    if not text or flag not in TEXT_FLAGS:
        return ()
    fix = "put quotes around it to use it as text, or leave the value empty"
    if flag == "--served-model-name":
        raise ConfigError(f"{label}: {text} means no value in YAML; {fix}")
    return (f"{text} leaves the flag unset; {fix}",)


def _parse(text: str, path: str) -> list[tuple[str, int, Tree]]:
    """Return the name, line and value of each top-level entry. Raises ConfigError."""
    try:
        loader = _Loader(text)
        root = loader.get_single_node()
        if root is None or root.tag == f"{STANDARD_TAG}null":
            return []
        if not isinstance(root, yaml.MappingNode):
            raise _NodeError(root, "expected a mapping of flag names to values, such as `max-model-len: 8192`")
        _check_keys(root, normalize_key)
        values = loader.construct_document(root)
        keys = {normalize_key(key.value): key for key, _ in root.value}  # merged keys come first, and are overridden
        return [(key.value, key.start_mark.line + 1, values[key.value]) for key in keys.values()]
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise ConfigError(f"{path}:{line}: remove the control character U+{error.character:04X}") from None
    except yaml.MarkedYAMLError as error:  # the full message quotes the line, which may contain a key
        raise ConfigError(f"{path}:{error.problem_mark.line + 1}: {_describe_error(error, text)}") from None
    except RecursionError:
        raise ConfigError(f"{path}: the values are nested too deeply") from None


def _describe_error(error: yaml.MarkedYAMLError, text: str) -> str:
    problem = error.problem
    if error.context_mark is not None and error.context_mark.line != error.problem_mark.line:
        problem = f"{error.context} from line {error.context_mark.line + 1}, {problem}"
    problem = YAML_NAME_IN_ERROR.sub(rf"\1: {QUOTES_HINT}", problem)
    if match := NO_BREAK_SPACE.search(text):  # invisible, and to the parser a letter
        line = text.count("\n", 0, match.start()) + 1
        problem += f"; line {line} has a no-break space"
    return problem


def _check_keys(mapping: yaml.MappingNode, identify: Callable[[str], str] = str) -> None:
    """Reject a repeated key, which PyYAML would silently drop. `identify` maps all spellings of a key to one."""
    lines: dict[str, int] = {}
    for key, _ in mapping.value:
        if not isinstance(key, yaml.ScalarNode):
            raise _NodeError(key, "expected a name; put quotes around text that begins with a bracket")
        if (name := identify(key.value)) in lines and key.tag != f"{STANDARD_TAG}merge":
            raise _NodeError(key, f"{key.value}: given twice, first in line {lines[name]}")
        lines[name] = key.start_mark.line + 1


def _to_scalar(node: yaml.ScalarNode) -> Scalar:
    text, kind, line = node.value, node.tag.removeprefix(STANDARD_TAG), node.start_mark.line + 1
    if kind == "null":
        return Scalar(text, None)
    if kind == "bool":
        value: Any = yaml.SafeLoader.bool_values.get(text.lower())
        if value is None:
            raise _NodeError(node, "expected true or false")
        warning = f"{text} in line {line} is read as a boolean; write true or false, or put quotes around it"
        return Scalar(text, value, warning="" if text.lower() in ("true", "false") else warning)
    is_bare = node.style is None and node.end_mark.index - node.start_mark.index == len(text)  # no tag such as `!!str`
    if kind not in ("int", "float") and not (is_bare and JSON_EXPONENT.fullmatch(text) and math.isfinite(float(text))):
        return Scalar(text, text)
    ambiguous = f"the value in line {line} may be text or a number; put quotes around it, or write a plain number"
    try:
        number = float(parse_number(text)) if kind == "float" else parse_number(text)
    except ValueError:
        return Scalar(text, text, error=ambiguous)
    if LEADING_ZERO.fullmatch(text):
        return Scalar(text, number, error=ambiguous)
    return Scalar(text, number, warning=ambiguous if IRREGULAR_DIGIT_GROUP.search(text) else "")
