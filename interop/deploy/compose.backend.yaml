# Adds your program to compose.yaml, in its own container. `amqtt-durable docs containers` explains it.
services:
  broker:
    environment:
      ATTACH_TOKEN_FILE: /run/secrets/attach_token
    secrets: [attach_token]
  backend:
    image: backend
    pull_policy: never
    restart: unless-stopped
    stop_grace_period: 30s
    depends_on: [broker]
    environment:
      BROKER_URL: http+insecure://broker:8080 # the traffic stays in Compose's own network
      AMQTT_DURABLE_TOKEN_FILE: /run/secrets/attach_token
    secrets: [attach_token]
    healthcheck:
      disable: true # the check of the base image asks for a broker in the same container
    volumes:
      - backend:/data # the program's own files
secrets:
  attach_token:
    file: ../../secrets/attach.token # not in this folder, which the build copies into the image
volumes:
  backend:
