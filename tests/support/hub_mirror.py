"""A fake model hub on loopback, for `HF_ENDPOINT`. It implements only what a download needs."""

import contextlib
import hashlib
import json
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

CHUNKS = 16
"""Responses are sent in this many chunks, so that `pause_s` can slow a download."""


class HubMirror(ThreadingHTTPServer):
    """Serves published repositories while used as a context manager.

    Attributes:
        requests: The paths of all requests so far.
        downloads: Those that asked for a whole body.
        unresponsive: Accept requests but never respond.
        status: If set, the status of every response.
        pause_s: The delay between chunks of a weights file.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request)
        self.requests = []
        self.downloads = []
        self.unresponsive = False
        self.status = None
        self.pause_s = 0.0
        self.closing = threading.Event()
        self.commits = {}

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.closing.set()
        self.shutdown()
        self.server_close()

    def publish(self, repository, directory, changed=None):
        """Commit the files of `directory`, overridden by `changed`, to the main branch. Return the commit id."""
        files = {path.name: path.read_bytes() for path in Path(directory).iterdir() if path.is_file()} | (changed or {})
        commit = _digest(f"{repository} {len(self.commits)}".encode())
        self.commits[repository, commit] = self.commits[repository, "main"] = commit, files
        return commit

    def environment(self, home):
        """Return the environment of a program that downloads from this mirror and caches in `home`."""
        return {"HF_ENDPOINT": f"http://127.0.0.1:{self.server_port}", "HF_HOME": str(home), "HF_HUB_OFFLINE": "0"}


def _digest(content):
    return hashlib.sha1(content).hexdigest()


class _Request(BaseHTTPRequestHandler):
    def do_GET(self):
        path = unquote(urlsplit(self.path).path)
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if not span and self.command == "GET":
            self.server.downloads.append(path)
        self.server.requests.append(path)
        if self.server.unresponsive:
            return self.server.closing.wait()
        if self.server.status:
            return self._respond(self.server.status, {})
        words = path.removeprefix("/api/models").strip("/").split("/", 4)
        owner, name, what, revision, file = [*words, *("", "", "revision", "main", "")[len(words) :]]
        repository = f"{owner}/{name}"
        if (repository, "main") not in self.server.commits:
            return self._respond(404, {"X-Error-Code": "RepoNotFound"})
        if (repository, revision) not in self.server.commits:
            return self._respond(404, {"X-Error-Code": "RevisionNotFound"})
        commit, files = self.server.commits[repository, revision]
        headers = {"X-Repo-Commit": commit}
        if what == "revision":
            siblings = [{"rfilename": name} for name in files]
            self._respond(200, headers, json.dumps({"id": repository, "sha": commit, "siblings": siblings}).encode())
        elif what == "tree" and not file:
            tree = [{"type": "file", "path": name, "size": len(it), "oid": _digest(it)} for name, it in files.items()]
            self._respond(200, headers, json.dumps(tree).encode())
        elif what == "resolve" and file in files and span:
            self._respond(206, headers, files[file][int(span[1]) : int(span[2]) + 1])
        elif what == "resolve" and file in files:
            pause_s = self.server.pause_s if file.endswith(".safetensors") else 0.0
            self._respond(200, headers | {"ETag": f'"{_digest(files[file])}"'}, files[file], pause_s)
        else:
            self._respond(404, headers | {"X-Error-Code": "EntryNotFound"})

    def do_HEAD(self):
        self.do_GET()

    def _respond(self, status, headers, body=b"", pause_s=0.0):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            size = len(body) // CHUNKS + 1
            with contextlib.suppress(ConnectionError):
                for start in range(0, len(body), size):
                    self.wfile.write(body[start : start + size])
                    time.sleep(pause_s)

    def log_message(self, *_):
        pass
