"""GPUs as people name them: by their UUID, or by a beginning of it that no other has. Pure."""

from __future__ import annotations

from collections.abc import Iterable

MIN_PREFIX_LEN = len("GPU-1")


def resolve_gpu_uuid(name: str, known: Iterable[str]) -> str:
    """The UUID that is meant. Raises LookupError, which says what there is to choose from."""
    uuids = sorted(known)
    if name in uuids:
        return name
    found = [uuid for uuid in uuids if len(name) >= MIN_PREFIX_LEN and uuid.startswith(name)]
    if len(found) == 1:
        return found[0]
    if found:
        raise LookupError(f"{name} is the beginning of several GPUs: {', '.join(found)}; say more of it")
    raise LookupError(f"no GPU {name} is known; known are {', '.join(uuids) or 'none'}")
