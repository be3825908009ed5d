"""Lookup of a GPU by its UUID or a unique prefix of it, in upper or lower case."""

from collections.abc import Iterable

MIN_PREFIX_LEN = len("GPU-1")


def resolve_gpu_uuid(name: str, known: Iterable[str]) -> str:
    """Return the UUID that `name` identifies, or raise LookupError with the candidates."""
    uuids = sorted(known)
    matches = [uuid for uuid in uuids if uuid.lower() == name.lower()] or [
        uuid for uuid in uuids if len(name) >= MIN_PREFIX_LEN and uuid.lower().startswith(name.lower())
    ]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise LookupError(f"{name} matches several GPUs: {', '.join(matches)}. Use a longer prefix")
    raise LookupError(f"unknown GPU {name}; known GPUs: {', '.join(uuids) or 'none'}")
