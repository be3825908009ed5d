"""Tells a rank which engine requests belong to one HTTP request, in `SamplingParams.extra_args`."""

from vllm.sampling_params import SamplingParams

GROUP_KEY = "elastic_group"


def set_group(params: SamplingParams | None, group: str | None) -> None:
    """Set or clear the group. Clients may set `extra_args`, but must not choose their group."""
    if params is None:
        return
    extra = params.extra_args or {}
    if group is None:
        extra.pop(GROUP_KEY, None)
    elif extra.get(GROUP_KEY) != group:  # choices share their parameters
        params.extra_args = {**extra, GROUP_KEY: group}


def get_group(params: SamplingParams | None) -> str | None:
    group = params.extra_args.get(GROUP_KEY) if params is not None and params.extra_args else None
    return group if isinstance(group, str) else None
