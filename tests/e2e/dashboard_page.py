"""Read the dashboard's state from the page."""

from tests.support.browser import Browser

FIGURES = (
    "serving", "survivable_losses", "in_flight", "kept", "replayed", "lost", "last_pause", "client_gap", "restored",
    "recomputed", "throughput", "prefill", "ttft", "kv_cache", "waiting",
)  # fmt: skip
"""The row of figures, in page order."""


def tile(window: Browser, rank: int) -> str:
    state: str = window.run(
        "return document.querySelector(`#tiles [data-key='${arguments[0]}']`)?.dataset.state ?? ''", rank
    )
    return state


def status(window: Browser) -> str:
    shown: str = window.run("return document.querySelector('#state').dataset.status ?? ''")
    return shown


def connection(window: Browser) -> str:
    """Return `streaming` or `polling`, according to the connection icon, or else an empty string."""
    icon = window.run("return document.querySelector('#link-icon').getAttribute('href')")
    return {"#i-full": "streaming", "#i-half": "polling"}.get(icon, "")


def figure(window: Browser, name: str) -> str:
    """Return the value shown for one of `FIGURES`."""
    return window.text(f"#figures > :nth-child({FIGURES.index(name) + 1}) .figure")
