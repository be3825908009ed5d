"""Strict parsing of the control routes' request bodies.

A quoted number, a boolean for a number or an unknown field is an error, because these requests can remove GPUs.
"""

from collections.abc import Sequence
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from starlette.requests import Request

MAX_BODY_BYTES = 64 << 10
MAX_TIMEOUT_S = 86_400.0
DRAIN_TIMEOUT_S = 120.0  # vLLM's default
MAX_ECHO_CHARS = 80
PRINTABLE = r"^[^\x00-\x1f]*$"

Seconds = Annotated[float, Field(gt=0, le=MAX_TIMEOUT_S, allow_inf_nan=False)]


class InvalidBody(ValueError):
    status = 400


class BodyTooLarge(InvalidBody):
    status = 413


class _StrictModel(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid", frozen=True)


class OperationBody(_StrictModel):
    """`drain_timeout` limits the whole operation, in seconds. With `wait`, the response follows its completion."""

    drain_timeout: Seconds = DRAIN_TIMEOUT_S
    wait: bool = True


class ScaleBody(OperationBody):
    """vLLM's request body, plus `retire_ranks` to select the ranks to remove."""

    new_data_parallel_size: Annotated[int, Field(gt=0)]
    retire_ranks: tuple[Annotated[int, Field(ge=0)], ...] | None = None


class SwitchBody(_StrictModel):
    enabled: bool


class UnloadAdapterBody(BaseModel):
    """As in vLLM, values are converted and other fields are ignored."""

    lora_name: Annotated[str, Field(min_length=1, max_length=256, pattern=PRINTABLE)]


class LoadAdapterBody(UnloadAdapterBody):
    """`lora_path` is a directory on the head node, or a Hugging Face repository. `load_inplace` allows replacing."""

    lora_path: Annotated[str, Field(min_length=1, max_length=4096, pattern=PRINTABLE)]
    load_inplace: bool = False


async def read_body[BodyT: BaseModel](request: Request, model: type[BodyT]) -> BodyT:
    """Read and parse a JSON body, treating an empty one as `{}`. Raise InvalidBody."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_BODY_BYTES:
            raise BodyTooLarge(f"the body is larger than {MAX_BODY_BYTES} bytes")
    try:
        return model.model_validate_json(body or b"{}")
    except ValidationError as error:
        raise InvalidBody(_describe_error(error, tuple(model.model_fields))) from error


def validate_scale(body: ScaleBody, min_ranks: int, max_ranks: int) -> None:
    """Run the checks that do not depend on the current membership. Raise InvalidBody."""
    size = body.new_data_parallel_size
    if size > max_ranks:
        raise InvalidBody(
            f"new_data_parallel_size must be at most {max_ranks}, got {_truncated_repr(size)} (see --max-ranks)"
        )
    if size < min_ranks:
        raise InvalidBody(
            f"new_data_parallel_size must be at least {min_ranks}, got {size}: fewer ranks cannot hold every expert"
        )
    retire = body.retire_ranks or ()
    if duplicates := sorted({rank for rank in retire if retire.count(rank) > 1}):
        raise InvalidBody(f"retire_ranks lists rank {', '.join(map(_truncated_repr, duplicates))} more than once")


def _describe_error(error: ValidationError, known_fields: Sequence[str]) -> str:
    first = error.errors(include_url=False)[0]
    name = _format_location(first["loc"])
    match first["type"]:
        case "json_invalid":
            return f"the body is not valid JSON: {first['ctx']['error']}"
        case "missing":
            return f"{name} is required"
        case "extra_forbidden":
            return f"unknown field {name}; the fields are {', '.join(known_fields)}"
    message = first["msg"][0].lower() + first["msg"][1:]
    return f"{name or 'the body'}: {message}, got {_truncated_repr(first['input'])}"


def _format_location(path: Sequence[int | str]) -> str:
    """Format a location like `retire_ranks[1]`. An unprintable or long name is quoted and truncated."""
    name = "".join(f"[{part}]" if isinstance(part, int) else part for part in path)
    return name if name.isascii() and name.isprintable() and len(name) <= MAX_ECHO_CHARS else _truncated_repr(name)


def _truncated_repr(value: Any) -> str:
    try:
        text = repr(value)
    except ValueError:  # an integer with more digits than Python converts
        return "a number with too many digits"
    return text if len(text) <= MAX_ECHO_CHARS else text[:MAX_ECHO_CHARS] + "…"
