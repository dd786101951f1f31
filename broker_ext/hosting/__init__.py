"""Configures and runs amqtt's broker with our plugin, for programs and for `serve`."""
