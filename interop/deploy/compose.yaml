# One broker with passwords. `amqtt-durable docs containers` explains it.
name: amqtt-durable
services:
  broker:
    image: amqtt-durable
    build:
      context: ../..
      dockerfile: interop/deploy/Containerfile
    restart: unless-stopped
    stop_grace_period: 30s
    ports:
      - "1883:1883"
      - "127.0.0.1:8080:8080" # the dashboard has no TLS, so only this host may reach it
    environment:
      SESSION_EXPIRY: ${SESSION_EXPIRY:-}
      MAX_BYTES: ${MAX_BYTES:-}
    ulimits:
      nofile: 65536
    volumes:
      - ./container.yaml:/etc/broker.yaml:ro
      - data:/data
volumes:
  data:
