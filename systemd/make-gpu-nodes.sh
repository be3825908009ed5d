#!/bin/sh
# Load NVIDIA's kernel modules and create the device nodes of all GPUs, which CUDA cannot do inside the sandbox.
# nvidia-modprobe may be absent if the distribution creates them through udev.
set -eu
command -v nvidia-modprobe >/dev/null || exit 0
nvidia-modprobe -c 255  # /dev/nvidiactl
nvidia-modprobe -u -c 0 # /dev/nvidia-uvm and /dev/nvidia-uvm-tools
for gpu in "${1:-/proc}"/driver/nvidia/gpus/*/information; do
  [ -e "$gpu" ] || exit 0 # no GPUs
  nvidia-modprobe -c "$(sed -n 's/^Device Minor:[[:space:]]*\([0-9]*\).*/\1/p' "$gpu")"
done
