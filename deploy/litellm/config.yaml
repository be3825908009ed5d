# LiteLLM in front of the gateway: see docs/gateway.md. List the gateway, and not the daemons, or no stream can move.
model_list:
  - model_name: "*"
    litellm_params:
      model: "hosted_vllm/*"
      api_base: os.environ/GATEWAY_API_BASE
      api_key: os.environ/ELASTIC_API_KEY

router_settings:
  # The gateway has already tried every daemon.
  num_retries: 0
  # One failed request must not take the only gateway out.
  disable_cooldowns: true

general_settings:
  master_key: os.environ/LITELLM_MASTER_KEY
