"""Redirects a function that a shared library exports, for callers that look it up with dlsym.

The usual method, a preloaded library, needs a compiler and must be present from the start of every process. This module
instead rewrites one entry of the ELF symbol table, in the memory of the current process only.
"""

import contextlib
import ctypes
import os
import sys
from collections.abc import Iterator
from typing import Any

from elastic_daemon import patches

_RTLD_DL_SYMENT = 1
_ST_VALUE_OFFSET = 8
"""Offset of `st_value` in `Elf64_Sym`. The field holds the function's address relative to the library."""
_WORD_BYTES = 8


class _DlInfo(ctypes.Structure):
    _fields_ = (
        ("file", ctypes.c_char_p),
        ("base", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("address", ctypes.c_void_p),
    )


@contextlib.contextmanager
def redirected(patch_id: str, library: ctypes.CDLL, /, **functions: Any) -> Iterator[None]:
    """Resolve each symbol to a `ctypes.CFUNCTYPE` object inside the `with` block. Raise OSError if that fails."""
    with contextlib.ExitStack() as stack:
        for name, function in functions.items():
            if patches.claim(patch_id, function):
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(function))  # never freed: callers may keep its address
                address = _address(library[name])
                field = _symbol_entry(name, address) + _ST_VALUE_OFFSET
                original = ctypes.c_uint64.from_address(field).value
                _write_word(field, original + _address(function) - address)
                stack.callback(_write_word, field, original)
        yield


def _symbol_entry(name: str, address: int) -> int:
    info, entry = _DlInfo(), ctypes.c_void_p()
    ctypes.CDLL(None).dladdr1(ctypes.c_void_p(address), ctypes.byref(info), ctypes.byref(entry), _RTLD_DL_SYMENT)
    if entry.value is None or info.name != name.encode():
        raise OSError(f"{name} has no symbol table entry of its own")
    return entry.value


def _address(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def _write_word(address: int, value: int) -> None:
    """Write through /proc/self/mem, as a debugger does, because the page is read-only."""
    memory = os.open("/proc/self/mem", os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.pwrite(memory, (value % (1 << 8 * _WORD_BYTES)).to_bytes(_WORD_BYTES, sys.byteorder), address)
    finally:
        os.close(memory)
