"""Jobs for the tests of sandboxes, and a program that runs a zygote outside of pytest's threads."""

import ctypes
import os
import signal
import socket
import sys
import time


class TwoArgumentError(Exception):
    def __init__(self, name, path):
        super().__init__(f"{name} at {path}")
        self.name = name


def pid(_):
    return os.getpid()


async def add_to_state(state, number):
    return state["number"] + number


def fail(_):
    raise TwoArgumentError("adapter", "/nowhere")


def spin_in_native_code(_):
    sum(range(1 << 62))


def allocate(_, size):
    return len(bytearray(size))


def retain(state, size):
    state["kept"] = bytearray(size)
    return os.getpid()


def make_bytes(_, size):
    return bytes(size)


def crash(_):
    ctypes.string_at(0)


def wait(_, pid_file):
    pid_file.write_text(str(os.getpid()))
    time.sleep(600)


def kill_itself(_):
    os.kill(os.getpid(), signal.SIGKILL)


def spin(_, seconds):
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass
    return seconds


if __name__ == "__main__":  # in place of the node's zygote
    from elastic_daemon.frontend.sandbox.launcher import serve_zygote_request
    from elastic_daemon.frontend.sandbox.zygote import run_zygote
    from elastic_daemon.node.processes.fork import fork
    from elastic_daemon.node.processes.startup import disable_core_dumps

    disable_core_dumps()
    launcher, zygotes = socket.socket(fileno=int(sys.argv[1])), []

    def replace_zygote(requests):
        while zygotes:
            zygotes[0].send_signal(signal.SIGKILL)
            zygotes.pop().wait()
        zygotes.append(fork(None, lambda: run_zygote(requests, lambda: {"number": 40}), close=[launcher]))

    while serve_zygote_request(launcher, replace_zygote):
        pass
