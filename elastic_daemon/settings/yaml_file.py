"""Settings from the YAML file that `vllm serve --config` takes: flags by name, the daemon's among those of vLLM."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

import yaml

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import VLLM_TABLE, SourcedValue, to_vllm_key
from elastic_daemon.settings.schema import SECRET_SETTINGS

YAML_NAME_IN_ERROR = re.compile(r"\b(alias|tag|handle) ['\"].*")
"""What YAML takes for such a name is often a key that begins with its mark."""


class _Loader(yaml.SafeLoader):
    """No flag takes a date: what looks like one is a key, a name or a revision."""


_Loader.add_constructor("tag:yaml.org,2002:timestamp", _Loader.construct_yaml_str)


def from_yaml(text: str, path: str, known: Collection[str]) -> dict[str, SourcedValue]:
    """Settings by name, and all else by `vllm.NAME`. An entry without a value is not given, unless it is a setting.

    Raises ConfigError, with path and line.
    """
    try:
        loader = _Loader(text)
        root = loader.get_single_node()
        content = None if root is None else loader.construct_document(root)  # it puts what `<<` names into `root`
    except Exception as error:  # tags raise what they like. Its whole message shows the line, which may have a key
        mark, problem = getattr(error, "problem_mark", None), getattr(error, "problem", None)
        problem = problem and YAML_NAME_IN_ERROR.sub(r"\1: put quotes around a value that begins with * or !", problem)
        raise ConfigError(f"{path}{f':{mark.line + 1}' if mark else ''}: {problem or 'this is no YAML'}") from None
    if root is None or content is None:
        return {}
    if not isinstance(content, dict) or not all(isinstance(key, str) for key in content):
        raise ConfigError(f"{path}: expected names of flags with their values, such as `max-model-len: 8192`")
    written = {key.value: (key.start_mark.line + 1, node) for key, node in root.value}
    found = {}
    for key, value in content.items():
        line, node = written[key]
        at = f"{path}:{line}"
        flag, dot, field = key.partition(".")
        name = flag.replace("-", "_").lower() + dot + field
        if name == VLLM_TABLE:
            raise ConfigError(f"{at}: {key}: in YAML the flags of vLLM stand beside the settings, in no table")
        if name in known:
            found[name] = SourcedValue(_to_setting_value(name, value, node), at, f"{at}: {key}")
        elif value not in (None, []):
            found[to_vllm_key(name, at)] = SourcedValue(value, at, f"{at}: {key}")
    return found


def _to_setting_value(name: str, value: Any, node: yaml.Node) -> Any:
    """As a command line would give it: YAML makes `false` of `off`, and 83 of the key 0123. One with commas is one."""
    if value in (None, "", []):
        return ""
    if isinstance(value, list):
        return [_scalar_text(name, *one) for one in zip(value, node.value, strict=True)]
    return [_scalar_text(name, value, node)] if name == "api_key" else _scalar_text(name, value, node)


def _scalar_text(name: str, value: Any, node: yaml.Node) -> str:
    as_written = isinstance(node, yaml.ScalarNode) and (name in SECRET_SETTINGS or isinstance(value, bool))
    return str(node.value if as_written else value)
