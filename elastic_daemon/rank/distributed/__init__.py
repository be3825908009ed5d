"""Process groups that can be aborted from another thread and replaced in every epoch.

There is one all-to-all backend: each MoE layer all-gathers the tokens of all ranks, and reduce-scatters the results.
`EpochCommunicator` and `TPExpertCommunicator` implement it. An interface should wait until a second backend can run.
That backend must also change the code that enforces this one, or assumes that every GPU gets every token:

- `nccl.py` warms up both collectives, and counts them as dispatch and combine for the heartbeat.
- `graph_nodes.py` and `rank/cuda_graphs/` skip queued collectives after an abort, and capture them again in each epoch.
- `settings/vllm_flags.py` ignores `all2all_backend`, and refuses dual-batch overlap.
- In `vllm_compat/config/`, `build.py` and `defaults.py` select `allgather_reducescatter`. `feature_overrides.py`
  replaces kernels that run their own all-to-all, or need tokens batched per expert.
- `rank/worker/base.py` adds dispatch to a layer that vLLM built for a single rank.
- `rank/experts/exchange.py` and `kernel_view.py` describe the token format, and translate the dispatched expert ids.
- `rank/worker/workspace.py` and `checkpoint/size/moe_workspace.py` size memory for the tokens of all ranks.
- `rank/heartbeat/device_times.py` and the watchdog's `hang_detector.py` compare dispatch and combine between ranks.
"""
