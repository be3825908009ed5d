"""The watchdog's exceptions and their exit statuses."""


class WatchdogError(Exception):
    """The base class of all expected errors."""

    exit_code = 1


class OptionError(WatchdogError):
    """A flag or environment variable is invalid."""

    exit_code = 2


class SignalTableError(OptionError):
    """A signal table is invalid. The message names the file, line and reason."""


class StartError(WatchdogError):
    """The watchdog cannot start because of a directory, the driver or another running watchdog."""

    exit_code = 3


class NotRunning(WatchdogError):
    """No watchdog is running in the given runtime directory."""

    exit_code = 3


class StateError(WatchdogError):
    """The state directory is unusable."""

    exit_code = 3


class DaemonError(WatchdogError):
    """The daemon did not respond, or its response was invalid."""


class DaemonUnreachable(DaemonError):
    """No daemon is listening on the socket."""


class DaemonNotReady(DaemonError):
    """The daemon responded with 5xx, so the request should be retried."""


class StaleEpoch(DaemonError):
    """The verdict is not for the daemon's current epoch."""
