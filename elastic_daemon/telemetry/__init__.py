"""The daemon's events, logs, metrics and traces."""

import os

# These may be set for other programs, such as gunicorn. prometheus_client reads them on import, here and in children,
# and would then store every metric in a file.
for name in ("PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir"):
    os.environ.pop(name, None)
