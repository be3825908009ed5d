"""Drive Chromium through ChromeDriver with plain WebDriver requests.

Neither program is a dependency of the project, so tests that use them are skipped where they are missing.
"""

import base64
import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
from tenacity import retry, retry_if_exception_type, stop_after_attempt

from tests.support.tools import require

ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
"""The key of an element reference in the WebDriver protocol."""

FLAGS = (
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-default-apps",
    "--disable-extensions",
    "--hide-scrollbars",
    "--lang=en-GB",
)

KEYS = {"tab": "\ue004", "enter": "\ue007", "escape": "\ue00c", "right": "\ue014", "down": "\ue015", "end": "\ue010"}


class Browser:
    """One browser window. A failed command raises AssertionError with the browser's message."""

    def __init__(self, base: str, session: str, client: httpx.Client) -> None:
        self._base = f"{base}/session/{session}"
        self._client = client

    def _request(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        response = self._client.request(method, self._base + path, json=body)
        value = response.json()["value"]
        assert response.status_code == 200, f"{method} {path}: {value}"
        return value

    def cdp(self, command: str, **parameters: Any) -> Any:
        """Send a Chrome DevTools Protocol command."""
        return self._request("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})

    def open(self, url: str) -> None:
        self._request("POST", "/url", {"url": url})

    def run(self, script: str, *arguments: Any) -> Any:
        """Run `script` as the body of an async function and return its result."""
        wrapped = f"return (async function() {{ {script} }}).apply(null, arguments)"
        return self._request("POST", "/execute/sync", {"script": wrapped, "args": list(arguments)})

    def text(self, selector: str) -> str:
        text: str = self.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector)
        return text

    def click(self, selector: str) -> None:
        self._request("POST", f"/element/{self._element(selector)}/click", {})

    def type(self, selector: str, text: str) -> None:
        self._request("POST", f"/element/{self._element(selector)}/value", {"text": text})

    def press(self, *keys: str) -> None:
        """Send key presses to the focused element."""
        strokes = [{"type": kind, "value": KEYS.get(key, key)} for key in keys for kind in ("keyDown", "keyUp")]
        self._request("POST", "/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": strokes}]})

    def _element(self, selector: str) -> str:
        found = self._request("POST", "/element", {"using": "css selector", "value": selector})
        reference: str = found[ELEMENT]
        return reference

    def wait(self, condition: Callable[[], Any], what: str, timeout_s: float = 15.0) -> Any:
        deadline = time.monotonic() + timeout_s
        while not (result := condition()):
            assert time.monotonic() < deadline, f"timed out after {timeout_s} s: {what}; {self.text('#state')!r}"
            time.sleep(0.03)
        return result

    def resize(self, width: int, height: int, *, ratio: float = 1.0, mobile: bool = False) -> None:
        """Resize the viewport and wait for the new layout, which follows one frame later."""
        self.cdp(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=ratio, mobile=mobile
        )
        self.wait(lambda: self.run("return innerWidth") == width, f"a width of {width}")

    def width(self) -> int:
        """Return the page's full width in CSS pixels. After a resize, the page redraws one frame later."""
        width: int = self.run("return document.documentElement.scrollWidth")
        return width

    def prefer(self, **features: str) -> None:
        """Emulate CSS media features, as in `prefer(prefers_color_scheme="dark")`."""
        given = [{"name": name.replace("_", "-"), "value": value} for name, value in features.items()]
        self.cdp("Emulation.setEmulatedMedia", features=given)

    def screenshot(self, path: Path, height: int | None = None) -> None:
        """Save the page from its top down to `height`, or all of it."""
        whole = self.run("return [document.documentElement.clientWidth, document.documentElement.scrollHeight]")
        clip = {"x": 0, "y": 0, "width": whole[0], "height": min(whole[1], height or whole[1]), "scale": 1}
        shot = self.cdp("Page.captureScreenshot", format="png", captureBeyondViewport=True, clip=clip)
        path.write_bytes(base64.b64decode(shot["data"]))

    def console_messages(self) -> list[str]:
        """Return the console messages since the last call."""
        return [entry["message"] for entry in self._request("POST", "/se/log", {"type": "browser"})]


@contextlib.contextmanager
def browser() -> Iterator[Browser]:
    """Start Chromium and its driver, and stop both on exit."""
    require("chromium", "chromedriver")
    with (
        tempfile.TemporaryDirectory(prefix="chromium-", ignore_cleanup_errors=True) as profiles,
        httpx.Client(timeout=60, trust_env=False) as client,
    ):
        driver, port = _start_driver()
        base = f"http://127.0.0.1:{port}"
        try:
            session = _open_window(client, base, Path(profiles))
            yield Browser(base, session, client)
            client.delete(f"{base}/session/{session}")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(driver.pid, signal.SIGKILL)
            driver.wait()
            assert driver.stdout is not None
            driver.stdout.close()


class NoWindow(Exception):
    """Chromium failed to start."""


@retry(retry=retry_if_exception_type(NoWindow), stop=stop_after_attempt(3), reraise=True)
def _open_window(client: httpx.Client, base: str, profiles: Path) -> str:
    """Create a WebDriver session and return its id."""
    profile = tempfile.mkdtemp(dir=profiles)
    options = {"args": [*FLAGS, f"--user-data-dir={profile}"], "binary": shutil.which("chromium")}
    wanted = {"browserName": "chrome", "goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
    response = client.post(f"{base}/session", json={"capabilities": {"alwaysMatch": wanted}}).json()["value"]
    if "sessionId" not in response:
        raise NoWindow(response)
    session: str = response["sessionId"]
    return session


class PortTaken(Exception):
    """chromedriver picks a port that is free in IPv6, and exits if that port is in use in IPv4."""


@retry(retry=retry_if_exception_type(PortTaken), stop=stop_after_attempt(20), reraise=True)
def _start_driver() -> tuple[subprocess.Popen[bytes], int]:
    """Start chromedriver in its own process group. Return the process and its port."""
    driver = subprocess.Popen(
        ["chromedriver", "--port=0", "--log-level=SEVERE"],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    assert driver.stdout is not None
    output = b""
    for line in driver.stdout:
        output += line
        if found := re.search(rb"started successfully on port (\d+)", line):
            return driver, int(found[1])
    driver.wait()
    driver.stdout.close()
    if b"IPv4 port not available" in output:
        raise PortTaken(output.decode())
    raise AssertionError(f"chromedriver exited: {output.decode()}")
