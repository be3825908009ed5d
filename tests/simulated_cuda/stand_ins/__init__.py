"""What the GPU worker needs of CUDA and NCCL. With SIMULATED_CUDA set, `tests/newer_vllm/sitecustomize.py` loads it."""
