"""The dashboard in Chromium, during a rank's death and return, and with its buttons in use.

To regenerate the screenshots in the docs, run this file with ELASTIC_SCREENSHOTS=docs/images.
"""

import os
import threading
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import PROMPTS, Cluster, run_streams
from tests.e2e.dashboard_page import connection, figure, status, tile
from tests.support.browser import Browser
from tests.support.messages import numbers_in, words_in

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ADMIN_KEY = "secret-admin"
MAX_BYTES = 200_000
MAX_REQUESTS = 24
SCREENSHOT_HEIGHT = 1350
SLOW_POLL_MS = 4500

USABLE = "return performance.getEntriesByName('usable')[0]?.startTime ?? 0"
BYTES = """
const parts = [...performance.getEntriesByType('resource'), ...performance.getEntriesByType('navigation')];
return parts.reduce((sum, part) => sum + part.transferSize, 0)
"""

PAINTED = """
const [at, canvas] = [arguments[0], document.querySelector('#map')];
const { experts, ranks } = await (await fetch('placement')).json();
const [left, top] = [50, 25];
const cell = (canvas.clientWidth - left - 1) / experts;
const row = (canvas.clientHeight - top - 1) / ranks.length;
const copy = new OffscreenCanvas(canvas.width, canvas.height);  // Chromium warns about reading the visible one
const pen = copy.getContext('2d', { willReadFrequently: true });
pen.drawImage(canvas, 0, 0);
const pixels = (x, y, width, height) => [...pen.getImageData(x, y, width, height).data];
const empty = getComputedStyle(document.documentElement).getPropertyValue('--empty').trim();
const hex = (data) => '#' + data.slice(0, 3).map((part) => part.toString(16).padStart(2, '0')).join('');
return {
  head: pixels(left, 0, canvas.clientWidth - left, 20).filter((value, place) => place % 4 === 3 && value > 0).length,
  cells: Array.from({ length: experts }, (_, expert) =>
    hex(pixels(left + (expert + 0.5) * cell, top + (at + 0.5) * row, 1, 1)) !== empty),
};
"""
"""Reads the heat map: the number of painted pixels in its header, and which cells of one row are filled."""

PATHS = "return performance.getEntriesByType('resource').map((part) => new URL(part.name).pathname)"
ENLARGE_BUFFER = "performance.setResourceTimingBufferSize(5000)"  # the default is 250 entries


def click_action(window: Browser, rank: int, action: str) -> None:
    selector = f"#tiles [data-key='{rank}'] button[data-action={action}]"
    window.wait(lambda: window.run("return !!document.querySelector(arguments[0])", selector), selector, 60)
    window.click(selector)


def is_open(window: Browser, dialog: str) -> bool:
    return bool(window.run("return document.querySelector(arguments[0]).open", dialog))


def confirm_and_wait(window: Browser, number: int, confirm: Callable[[], None] | None = None) -> None:
    """Confirm the open dialog, and wait until the page shows the operation on this rank or size as done."""
    before = window.text("#operation")
    if confirm is None:
        window.click("#confirm-yes")
    else:
        confirm()
    done = "#operation[data-tone=good]"
    text = window.wait(lambda: (text := window.text(done)) != before and text, "the operation is done", 60)
    assert "done" in words_in(text) and number in numbers_in(text)


def test_dashboard_shows_a_recovery_and_runs_operations(chromium: Browser, tmp_path: Path) -> None:
    env = {"ELASTIC_RESTORE": "auto", "ELASTIC_ADMIN_KEY": ADMIN_KEY}
    with Cluster(tmp_path / "run", "--survive-losses", "2", env=env) as cluster:
        _check_page_weight(chromium, cluster)
        _check_kill_and_rejoin(chromium, cluster)
        _check_operations(chromium, cluster)
        _check_keyboard_use(chromium)
        assert ADMIN_KEY not in cluster.log
        stored = chromium.run("return [localStorage.length, sessionStorage.length, document.cookie, location.href]")
        assert stored == [0, 0, "", f"{cluster.url}/dashboard"], "the key is kept in memory only"
        refusals = ("status of 400 (Bad Request)", "status of 401 (Unauthorized)")
        ours = [text for text in chromium.console_messages() if not text.startswith("chrome://")]  # its start page
        messages = [text for text in ours if not text.endswith(refusals)]
        assert messages == [], "no script error and no CSP violation"


def _check_page_weight(window: Browser, cluster: Cluster) -> None:
    """Limit bytes and requests. Load time depends on the machine, so it is only printed."""
    window.cdp("Network.clearBrowserCache")
    window.open(f"{cluster.url}/dashboard")
    took = window.wait(lambda: window.run(USABLE), "the page is usable")
    paths, size = window.run(PATHS), window.run(BYTES)
    print(f"dashboard: usable after {round(took)} ms, {size} bytes, {len(paths)} requests")
    assert size < MAX_BYTES
    assert len(paths) <= MAX_REQUESTS, paths
    window.run(ENLARGE_BUFFER)
    assert [tile(window, rank) for rank in range(4)] == ["active"] * 4
    assert status(window) == "ok" and 4 in numbers_in(window.text("#state"))
    placement = cluster.control("/placement").json()
    assert {placement["experts"], placement["layers"]} <= set(numbers_in(window.text("#experts-summary")))
    window.wait(lambda: connection(window) == "streaming", "the event stream is connected")


def _check_kill_and_rejoin(window: Browser, cluster: Cluster) -> None:
    window.run(
        """
        window.seen = new Set();
        new MutationObserver(() => seen.add(document.querySelector('#state').dataset.status))
          .observe(document.querySelector('#state'), { attributes: true });
        """
    )
    streams: list[Any] = []
    load = threading.Thread(
        target=lambda: streams.extend(run_streams(cluster, PROMPTS, 150, lambda: cluster.kill(2), 600))
    )
    load.start()
    try:
        window.wait(lambda: status(window) == "degraded", "the status is degraded", 60)
        assert tile(window, 2) != "active"
        assert 2 in numbers_in(window.text("#state")), "the lost rank is named"
        window.wait(lambda: "shrink" in window.text("#recoveries"), "the shrink is listed")
        assert cluster.last_shrink()["cause"] in window.text("#recoveries")
        window.wait(lambda: figure(window, "kept") not in ("—", "", "0"), "kept requests are counted")
        window.wait(lambda: figure(window, "client_gap").startswith("≤ "), "the client gap is shown")
        loaded = window.run(BYTES)
        print(f"dashboard: {loaded} bytes until it shows the gap of a recovery")
        assert loaded < MAX_BYTES
        _check_phone_layout_and_take_screenshots(window)
        window.wait(lambda: status(window) == "ok", "the rank is back", 90)
    finally:
        load.join()
    assert [stream.error for stream in streams] == [None] * len(PROMPTS)
    assert tile(window, 2) == "active"
    totals = cluster.control("/totals").json()["requests"]
    counted = [str(totals["kept"]), str(totals["replayed"] + totals["restarted"])]
    # The page fetches the status and the totals in separate requests.
    window.wait(lambda: [figure(window, "kept"), figure(window, "replayed")] == counted, "all recoveries are counted")
    assert int(figure(window, "kept")) > 0 and int(figure(window, "replayed")) > 0
    assert figure(window, "lost") == "0"
    window.wait(lambda: "grow" in window.text("#recoveries"), "the grow is listed")
    for position, kind, active in ((1, "grow", 4), (2, "shrink", 3)):
        heading = f"#recoveries li:nth-child({position}) h3"
        assert kind in window.text(heading)
        assert sorted(numbers_in(window.text(f"{heading} .quiet"))) == [2, active]
    numbers = window.text("#recoveries li:nth-child(2) .numbers")
    assert all(phase in numbers for phase in ("fence", "regroup", "resume"))
    recoveries = cluster.control("/recoveries").json()
    marks = "return [...document.querySelectorAll('#strip use.mark')].map((node) => node.classList[1])"
    window.wait(lambda: window.run(marks) == [row["kind"] for row in recoveries], "a mark for each recovery")
    line = window.run("return document.querySelector('#strip path.steps').getAttribute('d')")
    assert line.startswith("M") and line.count("V") == len(recoveries) - 1, "one step per recovery after the start"
    assert "recovery_done" in window.text("#events")
    assert "degraded" in window.run("return [...seen]")


def _check_phone_layout_and_take_screenshots(window: Browser) -> None:
    directory = os.environ.get("ELASTIC_SCREENSHOTS")
    if directory:
        still = {"prefers_reduced_motion": "reduce"}
        window.prefer(prefers_color_scheme="light", **still)
        window.screenshot(Path(directory) / "dashboard-light.png", SCREENSHOT_HEIGHT)
        window.prefer(prefers_color_scheme="dark", **still)
        window.wait(lambda: window.run("return matchMedia('(prefers-color-scheme: dark)').matches"), "dark mode")
        window.screenshot(Path(directory) / "dashboard-dark.png", SCREENSHOT_HEIGHT)
        window.prefer(prefers_color_scheme="light")
    window.resize(360, 780, mobile=True)
    window.wait(lambda: window.width() == 360, "no horizontal overflow")
    small = window.run(
        """
        return [...document.querySelectorAll('button, input[type=number]')].filter((node) => node.offsetParent)
          .map((node) => node.getBoundingClientRect().height).filter((height) => height < 39.9)
        """
    )
    assert small == [], "touch targets are at least 40 px high"
    if directory:
        window.screenshot(Path(directory) / "dashboard-phone.png", SCREENSHOT_HEIGHT)
    window.resize(1280, 900)


def _type_size(window: Browser, ranks: str) -> None:
    """Type a number of ranks. The page overwrites the field unless it has the focus."""
    window.run("const size = document.querySelector('#scale-size'); size.focus(); size.value = ''")
    window.type("#scale-size", ranks)


def _check_operations(window: Browser, cluster: Cluster) -> None:
    # Cancel starts no operation.
    click_action(window, 1, "exclude")
    exclude_warning = window.text("#confirm-text")
    assert is_open(window, "#confirm") and exclude_warning
    assert {"exclude", "1"} <= words_in(window.text("#confirm-title").lower())
    assert window.run("return document.activeElement.id") == "confirm-no", "the safe button has the focus"
    window.click("#confirm-no")
    assert not is_open(window, "#confirm") and cluster.events("operation_started") == []

    # The page prompts for the admin key when it is first needed, and a wrong key changes nothing.
    click_action(window, 1, "drain")
    assert window.text("#confirm-text") != exclude_warning
    window.click("#confirm-yes")
    window.wait(lambda: window.run("return !document.querySelector('#confirm-key').hidden"), "the key prompt")
    assert window.text("#confirm-error")
    window.type("#confirm-key-input", "wrong")
    window.press("enter")
    window.wait(lambda: window.run("return document.querySelector('#confirm-key-input').value") == "", "a refusal")
    assert is_open(window, "#confirm") and cluster.active() == [0, 1, 2, 3]
    window.type("#confirm-key-input", ADMIN_KEY)
    confirm_and_wait(window, 1, lambda: window.press("enter"))
    window.wait(lambda: tile(window, 1) == "excluded", "rank 1 is shown as excluded")
    assert cluster.active() == [0, 2, 3]
    window.wait(lambda: {1, 3} <= set(numbers_in(window.text("#state-advice"))), "advice: release 1 or scale to 3")

    # The page remembers the key.
    click_action(window, 1, "release")
    confirm_and_wait(window, 1)
    window.wait(lambda: tile(window, 1) == "active", "rank 1 is back", 90)
    click_action(window, 3, "exclude")
    confirm_and_wait(window, 3)
    assert cluster.active() == [0, 1, 2]
    window.wait(lambda: tile(window, 3) == "excluded", "rank 3 is shown as excluded")
    _type_size(window, "3")
    window.click("#scale-button")
    assert 3 in numbers_in(window.text("#confirm-text")), "the excluded rank is named as the one to leave"
    confirm_and_wait(window, 3)
    window.wait(lambda: status(window) == "ok", "three ranks are now the target")

    # The daemon's refusal appears in the dialog.
    _type_size(window, "99")
    window.click("#scale-button")
    window.click("#confirm-yes")
    window.wait(lambda: "--max-ranks" in window.text("#confirm-error"), "the daemon's error message")
    window.press("escape")
    assert not is_open(window, "#confirm")


def _check_keyboard_use(window: Browser) -> None:
    window.run("document.activeElement.blur(); window.scrollTo(0, 0)")
    window.run("document.body.tabIndex = -1; document.body.focus(); document.body.removeAttribute('tabindex')")
    order: list[Any] = []
    for _ in range(40):
        window.press("tab")
        where = window.run(
            """
            const node = document.activeElement;
            const outline = getComputedStyle(node).outlineStyle;
            const label = node.getAttribute('aria-label');
            const action = node.dataset.action && `${node.dataset.action} ${label.match(/\\d+/)}`;
            return [node.id || action || label || node.className || node.tagName, outline];
            """
        )
        if where[0] in (name for name, _ in order) or where[0] == "BODY":
            break
        order.append(where)
    names = [name for name, _ in order]
    assert names[:4] == ["skip", "key-button", "scale-size", "scale-button"]
    assert names[4:8] == ["drain 0", "exclude 0", "drain 1", "exclude 1"]
    assert names[-3:] == ["layer", "map", "events"] or names[-4:] == ["layer", "map", "more", "events"]
    assert [name for name, outline in order if outline == "none"] == [], "the focus is always visible"
    window.run("document.querySelector('#map').focus()")
    window.press("right", "down")
    _check_heat_map(window, 0)
    window.press("end")
    _check_heat_map(window, 15)
    window.run("document.querySelector('#layer').focus()")
    all_layers = window.text("#experts-summary")
    window.press("right")
    window.wait(lambda: (text := window.text("#experts-summary")) != all_layers and 0 in numbers_in(text), "layer 0")
    window.prefer(prefers_reduced_motion="reduce")
    assert window.run("return getComputedStyle(document.querySelector('.bar i')).transitionProperty") == "none"


def _check_heat_map(window: Browser, expert: int) -> None:
    """The readout of one cell of rank 0, and the painting of its row, match `/placement`."""

    def matches() -> bool:
        placement = window.run("return (await fetch('placement')).json()")
        at, layers, copies = placement["ranks"].index(0), placement["layers"], placement["fewest"][expert]
        held = placement["held"][at]
        painted = window.run(PAINTED, at)
        readout = sorted(numbers_in(window.text("#map-readout")))
        return (
            painted["head"] > 0  # the replica counts
            and painted["cells"] == [bool(count) for count in held]
            and readout == sorted([expert, 0, held[expert], layers, copies])
        )

    # Experts may still be moving, so the page's placement can be older than the one fetched here.
    window.wait(matches, "the heat map matches /placement")


def test_events_arrive_through_the_event_stream(chromium: Browser, tmp_path: Path) -> None:
    """The page's polling is blocked once the stream is connected, so nothing else can deliver the events."""
    flags = ("--data-parallel-size", "2", "--survive-losses", "1", "--watchdog", "off")
    with Cluster(tmp_path / "run", *flags) as cluster:
        chromium.open(f"{cluster.url}/dashboard")
        chromium.wait(lambda: connection(chromium) == "streaming", "the event stream is connected")
        chromium.run(ENLARGE_BUFFER)
        # With a healthy daemon and a connected stream, the page polls rarely.
        polls = "return performance.getEntriesByName(new URL('health', location)).map((part) => part.startTime)"

        def pauses() -> list[float]:
            at = chromium.run(polls)
            return [after - before for before, after in pairwise(at)]

        chromium.wait(lambda: max(pauses(), default=0) > SLOW_POLL_MS, "polling slows to every five seconds", 30)
        chromium.cdp("Network.enable")
        chromium.cdp("Network.setBlockedURLs", urls=["*/health", "*/totals", "*/events?last=*", "*/recoveries"])
        lists = [path for path in chromium.run(PATHS) if path == "/events"]
        assert "rank_excluded" not in chromium.text("#events")
        cluster.kill(1)
        chromium.wait(lambda: "rank_excluded" in chromium.text("#events"), "the event arrives")
        assert status(chromium) in ("ok", "silent"), "the page cannot have fetched /health"
        # A stream appears among the paths when it ends, and a reconnect fetches the list again: neither happened.
        assert [path for path in chromium.run(PATHS) if path == "/events"] == lists
        chromium.cdp("Network.setBlockedURLs", urls=[])
        chromium.wait(lambda: status(chromium) == "degraded", "polling updates the status")


def test_dashboard_shows_only_the_status_without_an_api_key(chromium: Browser, tmp_path: Path) -> None:
    flags = ("--data-parallel-size", "2", "--survive-losses", "0", "--watchdog", "off", "--api-key", "secret-api")
    with Cluster(tmp_path / "run", *flags) as cluster:
        chromium.open(f"{cluster.url}/dashboard")
        chromium.wait(lambda: status(chromium) == "ok", "the page has loaded")
        key_prompt = chromium.text("#state-advice")
        assert key_prompt and chromium.text("#tiles") == ""
        chromium.click("#key-button")
        chromium.type("#keys-input", "secret-api")
        chromium.press("enter")
        chromium.wait(lambda: tile(chromium, 1) == "active", "the ranks are shown")
        assert chromium.text("#state-advice") != key_prompt
        chromium.wait(lambda: connection(chromium) == "streaming", "the event stream uses the key too")
        # The supervisor serves the page's requests while there is no front end.
        with cluster.without_front_end():
            chromium.wait(lambda: status(chromium) == "recovering", "the missing front end is shown")
        chromium.wait(lambda: status(chromium) == "ok", "the front end is back", 60)
        chromium.wait(lambda: connection(chromium) == "streaming", "the event stream reconnects")
        assert "frontend_exited" in chromium.text("#events")
        chromium.open(f"{cluster.url}/dashboard")
        chromium.wait(lambda: chromium.text("#state-advice") == key_prompt, "a reload forgets the key")
