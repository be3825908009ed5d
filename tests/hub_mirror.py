"""A mirror of the model hub on loopback, for `HF_ENDPOINT`: as much of the hub's protocol as a download takes."""

from __future__ import annotations

import contextlib
import hashlib
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

PIECES = 16
"""Of a file of weights that is sent slowly."""


class HubMirror(ThreadingHTTPServer):
    """`with HubMirror() as mirror:` serves what was `publish`ed.

    `asked`: the paths of all requests. `silent`: it takes them and answers none. `status`: what it answers them all
    with. `pause_s`: between the pieces of a file of weights.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Request)
        self.asked = []
        self.silent = False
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
        """The files of `directory`, and `changed` ones, as the newest commit of main. Returns that."""
        files = {path.name: path.read_bytes() for path in Path(directory).iterdir() if path.is_file()} | (changed or {})
        commit = _digest(f"{repository} {len(self.commits)}".encode())
        self.commits[repository, commit] = self.commits[repository, "main"] = commit, files
        return commit

    def environment(self, home):
        """Of a program that gets its models here, and keeps them in `home`."""
        return {"HF_ENDPOINT": f"http://127.0.0.1:{self.server_port}", "HF_HOME": str(home), "HF_HUB_OFFLINE": "0"}


def _digest(content):
    return hashlib.sha1(content).hexdigest()


class _Request(BaseHTTPRequestHandler):
    def do_GET(self):
        path = unquote(urlsplit(self.path).path)
        self.server.asked.append(path)
        if self.server.silent:
            return self.server.closing.wait()
        if self.server.status:
            return self._answer(self.server.status, {})
        words = path.removeprefix("/api/models").strip("/").split("/", 4)
        owner, name, what, revision, file = [*words, *("", "", "revision", "main", "")[len(words) :]]
        repository = f"{owner}/{name}"
        if (repository, "main") not in self.server.commits:
            return self._answer(404, {"X-Error-Code": "RepoNotFound"})
        if (repository, revision) not in self.server.commits:
            return self._answer(404, {"X-Error-Code": "RevisionNotFound"})
        commit, files = self.server.commits[repository, revision]
        headers = {"X-Repo-Commit": commit}
        if what == "revision":
            siblings = [{"rfilename": name} for name in files]
            self._answer(200, headers, json.dumps({"id": repository, "sha": commit, "siblings": siblings}).encode())
        elif what == "tree" and not file:
            tree = [{"type": "file", "path": name, "size": len(it), "oid": _digest(it)} for name, it in files.items()]
            self._answer(200, headers, json.dumps(tree).encode())
        elif what == "resolve" and file in files:
            pause_s = self.server.pause_s if file.endswith(".safetensors") else 0.0
            self._answer(200, headers | {"ETag": f'"{_digest(files[file])}"'}, files[file], pause_s)
        else:
            self._answer(404, headers | {"X-Error-Code": "EntryNotFound"})

    def do_HEAD(self):
        self.do_GET()

    def _answer(self, status, headers, body=b"", pause_s=0.0):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            piece = len(body) // PIECES + 1
            with contextlib.suppress(ConnectionError):
                for start in range(0, len(body), piece):
                    self.wfile.write(body[start : start + piece])
                    time.sleep(pause_s)

    def log_message(self, *_):
        pass
