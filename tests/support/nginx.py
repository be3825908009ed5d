"""A real nginx in front of a port."""

import contextlib
import os
import socket
import subprocess

from tests.support.tools import require

NGINX_CONFIG = """
daemon off; user root root; pid nginx.pid; error_log stderr;
events {{}}
http {{
  access_log off;
  client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {upstream}; {directives} }} }}
}}
"""


@contextlib.contextmanager
def nginx(directory, port, directives):
    """Yield the URL of an nginx whose workers run as this user. It inherits a socket that is already listening."""
    require("nginx")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        own_port, fd = listener.getsockname()[1], listener.fileno()
        listener.setblocking(False)
        config = NGINX_CONFIG.format(port=own_port, upstream=f"http://127.0.0.1:{port}", directives=directives)
        (directory / "nginx.conf").write_text(config)
        command = ["nginx", "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]
        with subprocess.Popen(command, pass_fds=[fd], env={**os.environ, "NGINX": f"{fd};"}) as process:
            try:
                yield f"http://127.0.0.1:{own_port}"
            finally:
                process.terminate()
