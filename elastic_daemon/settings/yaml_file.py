"""Parses the YAML file of `vllm serve --config`, in which the daemon's settings and vLLM's flags are mixed."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

import yaml

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import VLLM_TABLE, SourcedValue, to_vllm_key
from elastic_daemon.settings.schema import SECRET_SETTINGS

YAML_NAME_IN_ERROR = re.compile(r"\b(alias|tag|handle) ['\"].*")
"""Matches a name that a YAML error quotes. It may be a secret key that happens to start with `*` or `!`."""


class _Loader(yaml.SafeLoader):
    """Loads timestamps as strings: no flag takes a date, so such a value is a key, a name or a revision."""


_Loader.add_constructor("tag:yaml.org,2002:timestamp", _Loader.construct_yaml_str)


def from_yaml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Return the file's layer, with vLLM's flags as `vllm.NAME`, omitting empty ones. Raises ConfigError."""
    try:
        loader = _Loader(text)
        root = loader.get_single_node()
        content = None if root is None else loader.construct_document(root)  # also merges `<<` keys into `root`
    except Exception as error:  # tags can raise any type. The full message quotes the line, which may contain a key
        mark, problem = getattr(error, "problem_mark", None), getattr(error, "problem", None)
        problem = problem and YAML_NAME_IN_ERROR.sub(r"\1: put quotes around a value that begins with * or !", problem)
        raise ConfigError(f"{path}{f':{mark.line + 1}' if mark else ''}: {problem or 'invalid YAML'}") from None
    if root is None or content is None:
        return {}
    if not isinstance(content, dict) or not all(isinstance(key, str) for key in content):
        raise ConfigError(f"{path}: expected a mapping of flag names to values, such as `max-model-len: 8192`")
    nodes = {key.value: (key.start_mark.line + 1, node) for key, node in root.value}
    layer = {}
    for key, value in content.items():
        line, node = nodes[key]
        origin = f"{path}:{line}"
        flag, dot, field = key.partition(".")
        name = flag.replace("-", "_").lower() + dot + field
        if name == VLLM_TABLE:
            raise ConfigError(f"{origin}: {key}: in YAML, vLLM's flags go at the top level, next to the settings")
        if name in known:
            layer[name] = SourcedValue(_to_setting_value(name, value, node), origin, f"{origin}: {key}")
        elif value not in (None, []):
            layer[to_vllm_key(name, origin)] = SourcedValue(value, origin, f"{origin}: {key}")
    return layer


def _to_setting_value(name: str, value: Any, node: yaml.Node) -> Any:
    """Return the value as written, since YAML turns `off` into false and the key 0123 into 83. Commas split no key."""
    if value in (None, "", []):
        return ""
    if isinstance(value, list):
        return [_scalar_text(name, *item) for item in zip(value, node.value, strict=True)]
    return [_scalar_text(name, value, node)] if name == "api_key" else _scalar_text(name, value, node)


def _scalar_text(name: str, value: Any, node: yaml.Node) -> str:
    as_written = isinstance(node, yaml.ScalarNode) and (name in SECRET_SETTINGS or isinstance(value, bool))
    return str(node.value if as_written else value)
