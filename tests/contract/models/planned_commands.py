"""The commands that `elastic-daemon plan` prints, in the form of published ones."""

import shlex
from pathlib import Path

from tests.contract.models.published_commands import Published
from tests.support.plans import plan_json, serve_arguments


def planned_command(name: str, directory: Path, layout: str) -> tuple[Published, str | None] | None:
    """Return the command that `plan` prints for the model in `directory`, and None if nothing fits.

    If `plan` says that the daemon refuses it, also return the reason, and the command that `--experimental` would allow
    without that flag.
    """
    refusal = (plan := plan_json(directory, layout))["refusal"]
    if refusal:
        plan = plan_json(directory, f"{layout} --experimental")
    if not plan["serve_command"]:
        return None
    arguments = [word for word in serve_arguments(plan) if not (refusal and word == "--experimental")]
    return Published(name, layout, "", "plan", shlex.join([name, *arguments[1:]])), refusal
