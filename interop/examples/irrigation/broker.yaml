# The same file serves the embedded broker, and: amqtt-durable serve --config broker.yaml
listeners:
  default:
    bind: 127.0.0.1:1883
plugins:
  broker_ext.DurableSessionPlugin:
    silence:
      sensors/+: 10m
    retain_for: 7d
    history_filters: ["sensors/+"]
