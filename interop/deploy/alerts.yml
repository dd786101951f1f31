# Prometheus alert rules. `amqtt-durable docs site` explains the metrics.
groups:
  - name: amqtt-durable
    rules:
      - alert: BrokerDown
        expr: up{job="amqtt-durable"} == 0
        for: 1m
        annotations:
          summary: The broker {{ $labels.instance }} is not responding.
      - alert: StoreDoesNotWrite
        expr: amqtt_durable_store_writes == 0
        for: 1m
        annotations:
          summary: The store of {{ $labels.instance }} cannot write, so nothing is acknowledged. Is the disk full?
      - alert: SessionsLostMessages
        expr: increase(amqtt_durable_resets_total[10m]) > 0
        annotations:
          summary: "Sessions were reset on {{ $labels.instance }}: {{ $labels.reason }}."
      - alert: HistoryFullSoon
        expr: >
          predict_linear(amqtt_durable_history_bytes[1h], 6 * 3600) > amqtt_durable_history_max_bytes
          and amqtt_durable_history_max_bytes > 0
        for: 10m
        annotations:
          summary: The history of {{ $labels.instance }} will be full within 6 hours. `amqtt-durable sessions` shows the largest backlogs.
      - alert: BacklogNearLimit
        expr: amqtt_durable_session_limit_ratio >= 0.8
        for: 1m
        annotations:
          summary: A session on {{ $labels.instance }} is close to a reset. `amqtt-durable history` names it.
      - alert: MessagesDropped
        expr: increase(amqtt_durable_dropped_total{reason=~"queue_full|retained_full|session_expired|retention|damaged"}[10m]) > 0
        annotations:
          summary: "{{ $labels.instance }} dropped messages: {{ $labels.reason }}."
      - alert: SinkDown
        expr: amqtt_durable_sink_up == 0
        for: 5m
        annotations:
          summary: "{{ $labels.sink }} on {{ $labels.instance }} cannot deliver. `amqtt-durable outbox backlog` says why."
      - alert: BridgeDown
        expr: amqtt_durable_bridge_up == 0
        for: 5m
        annotations:
          summary: "Messages do not cross {{ $labels.bridge }} on {{ $labels.instance }}. `amqtt-durable outbox backlog` says why."
      - alert: BridgeLostMessages
        expr: increase(amqtt_durable_bridge_sessions_lost_total[10m]) > 0 or increase(amqtt_durable_bridge_dead_total[10m]) > 0
        annotations:
          summary: "The remote broker of {{ $labels.bridge }} on {{ $labels.instance }} lost the session, or rejects messages."
      - alert: DeadLetters
        expr: increase(amqtt_durable_sink_dead_total[10m]) > 0
        annotations:
          summary: "{{ $labels.sink }} on {{ $labels.instance }} has new dead letters. See `amqtt-durable outbox dead-letters`."
