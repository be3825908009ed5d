# An example Prometheus configuration for elastic-daemon: prometheus --config.file=deploy/prometheus/prometheus.yml
#
# /metrics never needs a key. With TLS, set `scheme: https`. If the daemon requires client certificates (--ssl-cert-reqs
# 2), also set `cert_file` and `key_file` in `tls_config`.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: elastic-daemon  # Several alerts match this name.
    static_configs:
      - targets:
          - localhost:8000

  # With gateways:
  # - job_name: elastic-gateway
  #   static_configs:
  #     - targets:
  #         - localhost:8080
