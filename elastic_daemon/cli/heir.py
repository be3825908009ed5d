"""Rejects a live upgrade from version 0.1.0, whose master process starts this module and uses an older protocol."""

import json
import os
import sys

from elastic_daemon import __version__
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import UpgradeRejected

if __name__ == "__main__":
    reason = f"version {__version__} cannot take over ranks that version 0.1.0 started: restart the daemon"
    os.write(json.loads(sys.argv[1])["line"], encode(UpgradeRejected(reason)))
    sys.exit(1)
