"""Reads a load trace from the result of a Prometheus range query."""

import json
import math
from collections import defaultdict
from collections.abc import Mapping
from itertools import pairwise

from elastic_daemon.cli.plan.trace_series import OUTPUT, PROMPT, find_kind, normalize_name, to_load, to_minutes
from watchdog.system.text_files import TextFileError


def parse_range_query(text: str) -> list[float]:
    """Return the work of each minute, summed over all series. Raises TextFileError.

    `text` is the API's response, or what `promtool query range -o json` prints. A time without samples has no load.
    """
    totals: dict[str, dict[float, float]] = {PROMPT: defaultdict(float), OUTPUT: defaultdict(float)}
    try:
        body = json.loads(text)
        for series in body if isinstance(body, list) else body["data"]["result"]:
            name = next(filter(find_kind, map(normalize_name, series["metric"].values())), "")
            if (kind := find_kind(name)) is None:
                raise ValueError(f"no label of the series {series['metric']} says {PROMPT} or generation_tokens")
            times, values = zip(*((round(float(at), 3), float(value)) for at, value in series["values"]), strict=True)
            if not all(0 <= value < math.inf for value in values):
                raise ValueError(f"{name} has a value that is no count")
            for at, load in zip(times, to_load(name, values), strict=True):
                totals[kind][at] += load
        if missing := [kind for kind, samples in totals.items() if not samples]:
            raise ValueError(f"the result has no series for {missing[0]}")
        return _resample(totals[PROMPT], totals[OUTPUT])
    except json.JSONDecodeError as error:
        raise TextFileError(f"invalid JSON: {error.msg}", error.lineno) from error
    except (KeyError, TypeError, AttributeError) as error:
        raise TextFileError(f"expected the result of a Prometheus range query ({error!r})") from error
    except ValueError as error:
        raise TextFileError(str(error)) from error


def _resample(prompt: Mapping[float, float], output: Mapping[float, float]) -> list[float]:
    times = sorted(prompt.keys() | output.keys())
    step_s = min((round(after - before, 3) for before, after in pairwise(times)), default=60.0)
    if (count := round((times[-1] - times[0]) / step_s) + 1) > 2 * len(times):
        raise ValueError("most samples are missing, or their step is not regular")
    grid = [round(times[0] + index * step_s, 3) for index in range(count)]
    return to_minutes([prompt.get(at, 0.0) for at in grid], [output.get(at, 0.0) for at in grid], step_s)
