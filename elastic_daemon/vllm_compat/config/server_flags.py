"""Validate the API server's flags before any rank loads, rather than minutes later when the front end starts."""

import importlib
from argparse import Namespace
from collections.abc import Collection
from difflib import get_close_matches
from importlib.metadata import entry_points
from pathlib import Path

import jinja2
import structlog
from transformers.utils import chat_template_utils
from vllm import envs
from vllm.reasoning import ReasoningParserManager
from vllm.tool_parsers import ToolParserManager
from vllm.transformers_utils.chat_templates.registry import CHAT_TEMPLATES_DIR
from vllm.utils.import_utils import import_from_path

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat.by_version import VLLM
from watchdog.system.text_files import TextFileError, expand_user_path, read_text

log = structlog.get_logger(__name__)

ENDPOINT_PLUGIN_GROUP = "vllm.endpoint_plugins"

JINJA_CHARS = "{}\n"
"""vLLM treats a value with any of these characters as a template, and any other as a path."""


def validate_server_flags(args: Namespace) -> None:
    """Import the plugins and read the chat template. Raise ConfigError if the front end could not start with them.

    `args.chat_template` is replaced by the template's text, so that a restarted front end does not need the file.
    """
    for flag in ("tool_parser_plugin", "reasoning_parser_plugin"):
        if plugin := getattr(args, flag):
            plugin = str(expand_user_path(plugin))
            setattr(args, flag, plugin)
            _import_plugin(f"{to_flag(flag)} {plugin}", plugin)
    if args.chat_template is not None:
        args.chat_template = _load_chat_template(args.chat_template)
    try:
        VLLM.validate_parsed_serve_args(args)
    except (TypeError, ValueError) as error:
        raise ConfigError(str(error).removeprefix("Error: ")) from error
    reasoning = args.reasoning_parser or args.structured_outputs_config.reasoning_parser
    _check_parser("--tool-call-parser", args.tool_call_parser, ToolParserManager.list_registered())
    _check_parser("--reasoning-parser", reasoning, ReasoningParserManager.list_registered())
    for name in envs.VLLM_PLUGINS or ():
        if entry_points(group=ENDPOINT_PLUGIN_GROUP, name=name):
            log.warning("plugin_not_loaded", plugin=name, reason="endpoint plugins are not supported")


def _import_plugin(label: str, plugin: str) -> None:
    """Import a parser plugin. vLLM's own import only logs a failure and continues without the plugin."""
    try:
        if Path(plugin).is_file():
            import_from_path(Path(plugin).stem, plugin)
        else:
            importlib.import_module(plugin)
    except ModuleNotFoundError as error:
        missing = error.name or plugin
        if plugin == missing or plugin.startswith(f"{missing}."):
            raise ConfigError(f"{label}: neither a file nor a module that can be imported") from error
        raise ConfigError(f"{label}: it needs the module {missing}, which is not installed") from error
    except Exception as error:  # User code can raise anything.
        raise ConfigError(f"{label}: {type(error).__name__}: {error}") from error


def _check_parser(flag: str, name: str | None, known: Collection[str]) -> None:
    if not name or name in known:
        return
    close = get_close_matches(name, known, 1)
    hint = f"did you mean {close[0]}?" if close else f"choose from {', '.join(known)}"
    raise ConfigError(f"{flag} {name}: no such parser; {hint}")


def _load_chat_template(value: str) -> str:
    """Return the text of a template given as a path, as the name of a template bundled with vLLM, or inline."""
    text, label = value, "--chat-template"
    if not any(char in value for char in JINJA_CHARS):
        path = local if (local := expand_user_path(value)).exists() else CHAT_TEMPLATES_DIR / value
        label = f"--chat-template {value}"
        try:
            text = read_text(path)
        except FileNotFoundError as error:
            raise ConfigError(f"{label}: no such file, and vLLM has no template of this name") from error
        except OSError as error:
            raise ConfigError(f"{label}: {error.strerror}") from error
        except TextFileError as error:
            raise ConfigError(f"{label}: {error}") from error
    try:
        chat_template_utils._compile_jinja_template(text)
    except jinja2.TemplateSyntaxError as error:
        raise ConfigError(f"{label}: line {error.lineno}: {error.message}") from error
    # An empty Jinja comment keeps vLLM from mistaking the text for a path.
    return text if any(char in text for char in JINJA_CHARS) else text + "{##}"
