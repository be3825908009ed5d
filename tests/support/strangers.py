"""Clients that do not belong to the daemon, for ports that a test has opened."""

import os
import socket

import pytest

NOBODY = 65534


def connect_as_another_user(address):
    """The kernel attributes a socket to its owner, which root can change."""
    if os.geteuid():
        pytest.skip("only root can give a socket to another user")
    client = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
    os.fchown(client.fileno(), NOBODY, NOBODY)
    client.connect(address)
    return client


def is_closed(client):
    """Wait for the server, and return whether it closed the connection without a response."""
    client.settimeout(30)
    try:
        return client.recv(1) == b""
    except ConnectionResetError:
        return True
