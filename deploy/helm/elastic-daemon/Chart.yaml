apiVersion: v2
name: elastic-daemon
description: Fault-tolerant serving of mixture-of-experts models on vLLM
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.27.0-0"
keywords: [vllm, inference, mixture-of-experts, gpu]
