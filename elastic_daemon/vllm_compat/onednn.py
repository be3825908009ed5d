"""Finds the packed weights of a linear layer on CPU, which vLLM keeps only inside a oneDNN handler.

Neither library exports their address, so it is read from the C++ objects. That is done only if the same procedure finds
known matrices, and pointers are followed in a system call, which returns an error where this process would crash.
"""

from __future__ import annotations

import ctypes
import functools
import inspect
import math
import os
import secrets
import struct
from types import ModuleType
from typing import Any

import torch

Handler = Any  # a CPUDNNLGEMMHandler; its module depends on vLLM's version

# Offsets in words of 8 bytes.
HANDLER_FIRST_ARGUMENT = 8  # in DNNLMatMulPrimitiveHandler: the first node of the unordered_map `memory_cache_`
MEMORY_DIMS, MEMORY_DTYPE, MEMORY_PADDED_DIMS = 4, 16, 17  # in dnnl_memory, which contains its descriptor
MEMORY_STRIDES, MEMORY_NUM_BLOCKS, MEMORY_BLOCKS, MEMORY_BLOCK_DIMS, MEMORY_STORAGES = 43, 55, 56, 68, 99
STORAGE_DATA = 6  # in cpu_memory_storage_t

DNNL_ARG_WEIGHTS = 33
MAX_ARGUMENTS = 16
ELEMENT_BYTES = {1: 2, 2: 2, 3: 4, 5: 1}  # by dnnl_data_type_t: f16, bf16, f32, s8
ROW_BYTES = 1024
PROBE_ROWS = (30, 100, 170, 240)


def is_handler(value: object) -> bool:
    return hasattr(value, "handler_tensor")


def get_packed_weights(handler: Handler) -> torch.Tensor | None:
    """Return a view of the bytes that the handler's kernel reads, or None if this build stores them differently."""
    ops = inspect.getmodule(type(handler))
    return _find_weights(handler) if ops is not None and _is_layout_known(ops) else None


@functools.cache
def _is_layout_known(ops: ModuleType) -> bool:
    # A wrong offset may yield a stale pointer, which can be right by chance, but hardly for several live handlers.
    probes = [_create_probe(ops, rows) for rows in PROBE_ROWS]
    return all(
        (found := _find_weights(handler)) is not None and torch.isin(negated, -found.view(torch.float32)).all()
        for handler, negated in probes
    )


def _create_probe(ops: ModuleType, rows: int) -> tuple[Handler, torch.Tensor]:
    """Return a handler that has the only copy of its weights, and their negation."""
    start = 1 + secrets.randbelow(1 << 23)  # exact in float32
    weight = torch.arange(start, start + rows * 70, dtype=torch.float32, device="cpu").view(rows, 70)
    handler = ops.create_onednn_mm(weight.t())
    return handler, weight.neg_()  # in place, so that a stale pointer to the input finds other values


def _find_weights(handler: Handler) -> torch.Tensor | None:
    try:
        memory = _read_words(_find_argument(int(handler.handler_tensor), DNNL_ARG_WEIGHTS), MEMORY_STORAGES + 1)
        if memory[MEMORY_DIMS : MEMORY_DIMS + 2] != (handler.k, handler.n):
            return None
        size = _count_elements(memory) * ELEMENT_BYTES[_as_int(memory[MEMORY_DTYPE])]
        (storage,) = _read_words(memory[MEMORY_STORAGES], 1)
        address = _read_words(storage, STORAGE_DATA + 1)[STORAGE_DATA]
        for end in (address, address + size - 8):
            _read_words(end, 1)
    except (OSError, LookupError, ArithmeticError):
        return None
    content = (ctypes.c_uint8 * size).from_address(address)
    vars(content)["owner"] = handler  # the tensor keeps `content` alive, and so the memory
    return torch.frombuffer(content, dtype=torch.uint8).view(-1, math.gcd(size, ROW_BYTES))


def _find_argument(handler: int, argument: int) -> int:
    """Return the address of an argument's dnnl_memory. Raises LookupError or OSError."""
    node = _read_words(handler, HANDLER_FIRST_ARGUMENT + 1)[HANDLER_FIRST_ARGUMENT]
    for _ in range(MAX_ARGUMENTS):
        node, key, memory = _read_words(node, 3)
        if _as_int(key) == argument:
            return memory
    raise LookupError(argument)


def _count_elements(memory: tuple[int, ...]) -> int:
    """Return the size of a blocked matrix with its padding, as `dnnl_memory_desc_get_size` computes it."""
    outer = list(memory[MEMORY_PADDED_DIMS : MEMORY_PADDED_DIMS + 2])
    for index in range(_as_int(memory[MEMORY_NUM_BLOCKS])):
        outer[memory[MEMORY_BLOCK_DIMS + index]] //= memory[MEMORY_BLOCKS + index]
    spans = [count * memory[MEMORY_STRIDES + dim] for dim, count in enumerate(outer) if count > 1]
    return max(spans, default=math.prod(memory[MEMORY_PADDED_DIMS : MEMORY_PADDED_DIMS + 2]))


def _as_int(word: int) -> int:
    """Return the C int at the start of a word."""
    return word & 0xFFFFFFFF


def _read_words(address: int, count: int) -> tuple[int, ...]:
    """Read through a pipe. Raises OSError if the memory is not mapped."""
    reader, writer = os.pipe()
    try:
        if os.write(writer, (ctypes.c_uint64 * count).from_address(address)) < 8 * count:
            raise OSError("the memory is only partly mapped")
        return struct.unpack(f"{count}Q", os.read(reader, 8 * count))
    finally:
        os.close(reader)
        os.close(writer)
