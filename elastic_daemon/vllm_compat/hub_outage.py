"""A start while the model hub is down, such as after a reboot: the cache has the commit that was served last.

vLLM would end with an error, or wait for ever. With `HF_HUB_OFFLINE` it takes a directory in place of the repository,
which other hosts would not know for the same model.
"""

from __future__ import annotations

import os
from argparse import Namespace
from http import HTTPStatus
from typing import Any, Final

import structlog
from huggingface_hub import HfApi, constants, get_cached_repo_tree, try_to_load_from_cache
from huggingface_hub.errors import CachedRepoTreeNotFoundError, HfHubHTTPError, HFValidationError
from vllm import envs
from vllm.transformers_utils import repo_utils

from elastic_daemon import patches
from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat.complaints import complaint_of

log = structlog.get_logger(__name__)

ANSWER_S: Final = 15.0


class _ListingFromCache(HfApi):
    """Offline vLLM sees no files at all, and by these it tells the format of a model and of its tokenizer."""

    def list_repo_files(self, repo_id: str, *, revision: str | None = None, **_: Any) -> list[str]:
        try:
            return [file.path for file in get_cached_repo_tree(repo_id, revision=revision)]
        except CachedRepoTreeNotFoundError:  # an older library has filled the cache, or none has
            config = try_to_load_from_cache(repo_id, "config.json", revision=revision)
            return os.listdir(os.path.dirname(config)) if isinstance(config, str) else []


def do_without_hub_if_down(args: Namespace) -> None:
    """For this process and its forks. Raises StartError if the cache does not know the model either."""
    if os.path.exists(args.model) or constants.HF_HUB_OFFLINE or envs.VLLM_USE_MODELSCOPE:
        return
    if not (reason := _outage(args)):
        return
    cache = _ListingFromCache()
    if not cache.list_repo_files(args.model, revision=args.revision):
        raise StartError(
            f"{args.model} is no directory, the hub cannot be asked for it ({reason}), and the cache in "
            f"{constants.HF_HUB_CACHE} does not have it"
        )
    log.warning("model_hub_down", repository=args.model, reason=reason, hint="the model comes from the cache")
    patches.apply("config.hub_outage", constants, HF_HUB_OFFLINE=True)
    patches.apply("config.hub_outage", repo_utils, _hf_api=cache)


def _outage(args: Namespace) -> str:
    """Empty if the hub answers, be it with a refusal: vLLM tells of that."""
    try:
        repo_utils.hf_api().model_info(args.model, revision=args.revision, timeout=ANSWER_S, token=args.hf_token)
    except HFValidationError:
        return ""
    except HfHubHTTPError as error:
        status = error.response.status_code
        is_down = status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS
        return f"status {status}" if is_down else ""
    except Exception as error:  # of whichever library of HTTP this version has
        return complaint_of(error)
    return ""
