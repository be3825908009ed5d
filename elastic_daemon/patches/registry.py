"""Installs the patches that the catalog declares.

A caller passes the id of the patch, the module, class or instance to patch, and one keyword argument per attribute. The
replacement itself is installed, so calling it costs nothing extra. Outside its vLLM versions a patch is skipped.

`apply` and `wrap` are permanent, `applied` is temporary, and `claim` is for hooks and other mechanisms. Two patches of
one target declare their order in the catalog, with `after`.
"""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any

from elastic_daemon.errors import ConfigError
from elastic_daemon.patches.catalog import CATALOG, Patch

_installed: dict[tuple[int, str], tuple[Any, tuple[str, ...]]] = {}
"""Maps (id of the owner, attribute) to the installed value and the ids of the patches in it, innermost first."""

_claimed: dict[tuple[str, int], object] = {}
"""Maps (patch id, id of the key) to the key, which is kept alive so that its id is not reused."""


def is_needed(patch_id: str) -> bool:
    """Return whether the patch applies to the installed vLLM. Only a patch with a version range imports vLLM."""
    patch = CATALOG[patch_id]
    if patch.since is None and patch.until is None:
        return True
    from vllm import __version__

    return patch.covers(__version__)


def apply(patch_id: str, owner: object, /, **replacements: Any) -> None:
    """Replace attributes of `owner` permanently. A second call is a no-op. Raise ConfigError if one is missing."""
    if is_needed(patch_id):
        for name, replacement in replacements.items():
            if _is_pending(CATALOG[patch_id], owner, name):
                _install(patch_id, owner, name, replacement)


def wrap(patch_id: str, owner: object, /, **factories: Callable[[Any], Any]) -> None:
    """Like `apply`, but build each replacement by calling its factory with the original."""
    if is_needed(patch_id):
        for name, factory in factories.items():
            if _is_pending(CATALOG[patch_id], owner, name):
                replacement = factory(getattr(owner, name))
                is_static = isinstance(owner, type) and isinstance(inspect.getattr_static(owner, name), staticmethod)
                _install(patch_id, owner, name, staticmethod(replacement) if is_static else replacement)


@contextlib.contextmanager
def applied(patch_id: str, owner: object, /, **replacements: Any) -> Iterator[None]:
    """Replace attributes of `owner` for the duration of a `with` block. Raise ConfigError if one is missing."""
    originals: list[tuple[str, Any, bool]] = []
    try:
        for name, replacement in replacements.items() if is_needed(patch_id) else ():
            _require(CATALOG[patch_id], owner, name)
            originals.append((name, _stored(owner, name), name in _namespace(owner)))
            setattr(owner, name, replacement)
        yield
    finally:
        for name, original, was_own in originals:
            if was_own or name not in _namespace(owner):  # the latter: a property, set through its setter
                setattr(owner, name, original)
            else:
                delattr(owner, name)  # uncovers the inherited attribute


def claim(patch_id: str, key: object = None) -> bool:
    """Return True if the caller must now install a patch that is not an attribute assignment, such as a hook.

    That is the case once per process and `key`.
    """
    if not is_needed(patch_id) or (patch_id, id(key)) in _claimed:
        return False
    _claimed[patch_id, id(key)] = key
    return True


def patches_on(owner: object, name: str) -> tuple[str, ...]:
    """Return the ids of the permanent patches in an attribute, innermost first."""
    value, patch_ids = _installed.get((id(owner), name), (None, ()))
    return patch_ids if patch_ids and _stored(owner, name) is value else ()


def check_targets(device: str) -> None:
    """Raise ConfigError if a target is missing, including those of patches that are applied only while serving.

    Only modules that are already imported are checked: importing another one could initialize CUDA before a fork.
    """
    for patch in CATALOG.values():
        if patch.optional or patch.device not in (None, device) or not is_needed(patch.id):
            continue
        for target in patch.targets:
            module, _, path = target.partition(":")
            if sys.modules.get(module) is not None:
                try:  # of an instance attribute, only the class can be checked
                    functools.reduce(getattr, path.partition("()")[0].split("."), sys.modules[module])
                except AttributeError:
                    raise _missing(patch, target) from None


def _is_pending(patch: Patch, owner: object, name: str) -> bool:
    _require(patch, owner, name)
    earlier = patches_on(owner, name)
    if patch.id in earlier:
        return False
    if undeclared := [other for other in earlier if other not in patch.after]:
        raise RuntimeError(f"patch {patch.id} is applied to {name} after {undeclared[0]}, but does not declare that")
    return True


def _install(patch_id: str, owner: object, name: str, replacement: Any) -> None:
    patch_ids = (*patches_on(owner, name), patch_id)
    setattr(owner, name, replacement)
    _installed[id(owner), name] = replacement, patch_ids


def _require(patch: Patch, owner: object, name: str) -> None:
    if name not in patch.attributes:
        raise RuntimeError(f"patch {patch.id} does not declare the attribute {name}")
    if not hasattr(owner, name):
        raise _missing(patch, patch.attributes[name])


def _missing(patch: Patch, target: str) -> ConfigError:
    return ConfigError(
        f"cannot apply patch {patch.id}: {target} does not exist in the installed library. "
        f"Install the versions that the daemon pins; see docs/patches.md"
    )


def _namespace(owner: object) -> Any:
    return getattr(owner, "__dict__", ())


def _stored(owner: object, name: str) -> Any:
    """Return an attribute as `owner` stores it: a static method stays wrapped."""
    return _namespace(owner)[name] if name in _namespace(owner) else getattr(owner, name)
