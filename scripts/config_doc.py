"""Writes docs/configuration.md from the settings in elastic_daemon/settings/settings.py.

python scripts/config_doc.py            write docs/configuration.md
python scripts/config_doc.py --check    exit status 1 if it is not up to date
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from elastic_daemon.settings.settings_table import all_settings  # noqa: E402
from elastic_daemon.settings.variables import SERVER_VARIABLES, Effect  # noqa: E402
from scripts.generated_page import write_or_check  # noqa: E402

TARGET = ROOT / "docs" / "configuration.md"

HEAD = """\
# Configuration

<!-- Written by scripts/config_doc.py: change elastic_daemon/settings/settings.py, then run the script. -->

Give a setting as a flag of `elastic-daemon serve`, as a variable (`ELASTIC_PORT`), or in one TOML file that `--config`
or `ELASTIC_CONFIG` names. Flags win over variables, and variables over the file. Any other flag of `serve` goes to vLLM
([flags.md](flags.md)).

```toml
model = "./model"
data_parallel_size = 8
survive_losses = 2

[vllm]                            # any flag of vLLM
max_model_len = 8192
served_model_name = ["large", "default"]
```

This shows what the daemon would take, and where each setting was given. It takes the arguments of `serve`, and masks
keys; `serve --print-config` does the same.

```console
$ elastic-daemon config
$ elastic-daemon config --json
```

**Mistakes** end the start with exit status 2 and one line that names the flag, the variable, or the file with its line.
An unknown name in the file is a mistake, and so is a variable that looks like a slip of a known one.

**In the file** names may have dashes and capitals, and lists are arrays. Under `[vllm]`, `true` gives the flag alone
and `false` its form with `no-`; a list gives several values, and a table goes on as JSON. What the command line says to
vLLM wins. The file may be in UTF-8 or UTF-16, with any line ends. A model that is named among vLLM's flags counts
where no `MODEL` is given.

**vLLM's own file** works in its place, if its name ends in `.yaml` or `.yml`. It has no tables: a name that is one of
the settings below counts as that, and any other goes to vLLM. Names have no dashes before them. Flags for
[hosts](hosts.md), such as `headless`, count there, as under `[vllm]` and in `engine_flags`, even those that the command
line replaces: a change in these needs a stop and a start. To have both files, name vLLM's under `[vllm]`
(`config="FILE.yaml"`): it is for vLLM alone then, names no hosts, and all other flags win over it. `off`, a date, and a
key of digits count as they are written.

**In variables** an empty one counts as not set. For keys, key files and TLS an empty one is a mistake, because ignoring
it would let everybody in. `ELASTIC_API_KEY` has commas between keys; other lists are split like a command line.

**Durations** are in seconds. `inf` means no limit, and is shown as 10⁹ seconds. `hold_timeout` also bounds how long
a new request waits for an ordinary recovery: keep it above a few seconds.

**Secrets** belong into files of their own, else into the environment or the file: `ps` shows flags.

## Settings

| in the file | flag | variable | value | default | live | |
|---|---|---|---|---|---|---|
"""

RELOAD = """
## Reload

On SIGHUP the daemon reads the file anew, and the files of keys and certificates. It applies the settings that are
marked *live* above; certificates count for new connections. Flags and variables stay as they were at the start, since a
process cannot read its environment anew.

- The event `reloaded` names what differs and has to wait for a restart (`needs_restart`).
- Where anything at all is wrong, nothing changes, and the event `reload_failed` says why.
- `log_level` changes for supervisor, front end and ranks, and not for watchdogs or agents.
- What the daemon already waits for keeps its deadline. Downloads keep the `start_timeout` of the supervisor's start.

A daemon stops when its terminal closes, unless it was started with `nohup` or `setsid`. After a logout that left it
running, SIGHUP is a reload again.

## Other variables

| variable | meaning |
|---|---|
| `ELASTIC_ADMIN_KEY` | besides being a setting: `scale` and the other orders send it with `--url` |
| `ELASTIC_CACERT`, `ELASTIC_CERT`, `ELASTIC_CERT_KEY` | for commands that \
[ask a daemon](cli.md#which-daemon-is-asked): as `--cacert`, `--cert` and `--cert-key`, which win over them |
| `ELASTIC_LOG_FORMAT` | without it: text on a terminal, the journal's own format where standard error is \
[systemd's journal](deploy.md#the-log), else JSON lines |
| `CUDA_VISIBLE_DEVICES` | [which GPUs](operations.md#which-gpus-are-used) the daemon may ever use |
| `NOTIFY_SOCKET`, `WATCHDOG_USEC`, `WATCHDOG_PID` | systemd sets them: [deploy.md](deploy.md#what-systemd-is-told) |
| `ELASTIC_FAULT_TRANSFER`, `ELASTIC_FAULT_LINKS` | [faults for tests](architecture.md#faults-on-request) |
| `ELASTIC_FAULT_HANG` | [a hang for tests](architecture.md#faults-on-request) |

The daemon sets some variables for its ranks, whatever the environment says: they talk over loopback (`VLLM_HOST_IP`,
`GLOO_SOCKET_IFNAME`, `NCCL_SOCKET_IFNAME`), and vLLM's fallback to pickle is off (`VLLM_ALLOW_INSECURE_SERIALIZATION`
is 0).
"""


VLLM_HEAD = """
## Variables of vLLM

vLLM's engine reads its own variables (`VLLM_…`) here as always. A value that it cannot read, such as `true` for `1`,
ends the start. Those of its *server*, which the daemon replaces, mean the same here or end it with exit status 2:

| variable | here | |
|---|---|---|
"""


def render() -> str:
    """The text of docs/configuration.md."""
    return HEAD + "\n".join(_rows()) + "\n" + RELOAD + VLLM_HEAD + "\n".join(_variables()) + "\n"


def _variables() -> Iterator[str]:
    here = {
        Effect.SETTING: "same",
        Effect.SHARED: "same",
        Effect.REFUSED: "refused",
        Effect.MOOT: "without effect",
    }
    for variable in SERVER_VARIABLES:
        yield f"| `{variable.name}` | {here[variable.effect]} | {variable.note} |"


def _rows() -> Iterator[str]:
    for info in all_settings():
        flag = f"`{info.flag}`" if info.flag else "`MODEL`" if info.name == "model" else ""
        cells = (
            f"`{info.name}`",
            flag,
            f"`{info.variable}`" if info.variable else "",
            info.type.replace("|", "\\|"),
            info.default or "",
            "yes" if info.reloadable else "",
            info.help + (" (secret)" if info.secret else ""),
        )
        yield "| " + " | ".join(cells) + " |"


if __name__ == "__main__":
    sys.exit(write_or_check(__doc__, TARGET, render()))
