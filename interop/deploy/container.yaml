# The broker's configuration in compose.yaml.
session_expiry_interval: ${SESSION_EXPIRY:-}
listeners:
  default:
    bind: 0.0.0.0:1883
plugins:
  broker_ext.DurableSessionPlugin:
    expand_env: true
    max_bytes: ${MAX_BYTES:-}
    access:
      password_file: /data/passwd
    admin:
      bind: 0.0.0.0:8080
      behind_proxy: true # compose.yaml publishes this port on the host's loopback only
      attach_token_file: ${ATTACH_TOKEN_FILE:-} # compose.backend.yaml sets it
