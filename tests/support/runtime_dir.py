"""The layout of a runtime directory, without the lock and the checks of its owner."""

from elastic_daemon.node.runtime.directory import RuntimePaths


class PlainRuntimeDir(RuntimePaths):
    def __init__(self, path):
        self.path, self.error = path, None

    @property
    def stable_path(self):
        return self.path

    def use_plain_path(self):
        pass
