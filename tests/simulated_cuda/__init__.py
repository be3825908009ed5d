"""Whole daemons whose ranks run the GPU worker and its NCCL groups on CPU tensors.

    make test-newer STAGES=simulated_cuda

A test gets such a daemon from the fixture `cluster`, or starts its own with `SimulatedCudaCluster`. This finds wrong
names, a wrong order of calls, and garbage that leaves an aborted step. It says nothing about kernels, stream order,
CUDA graphs, memory sizes, tensors on the wrong device, or NCCL itself.
"""
