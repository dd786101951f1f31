# The broker for web_readings.py with BROKER_ATTACH=1: amqtt-durable serve --config web_readings.yaml
listeners:
  default:
    bind: 127.0.0.1:1883
plugins:
  broker_ext.AttachedLogin: {}  # asks the program's login function
  broker_ext.DurableSessionPlugin:
    access:
      acl_file: web_readings.acl
