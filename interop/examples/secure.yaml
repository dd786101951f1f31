# TLS, a password for each user, and who may use which topics. Beside this file:
#   openssl req -x509 -nodes -days 365 -subj /CN=localhost -addext subjectAltName=DNS:localhost \
#     -keyout key.pem -out cert.pem
#   amqtt-durable passwd passwd sensor && amqtt-durable passwd passwd alice
#   amqtt-durable serve --config secure.yaml
listeners:
  default:
    bind: 0.0.0.0:8883
    ssl: true
    certfile: cert.pem
    keyfile: key.pem

plugins:
  amqtt.plugins.authentication.FileAuthPlugin:
    password_file: passwd
  amqtt.plugins.topic_checking.TopicAccessControlListPlugin:
    publish_acl:
      sensor: ["sensors/#"]
    acl: # who may subscribe to what
      alice: ["sensors/#"]
  broker_ext.DurableSessionPlugin: {}
