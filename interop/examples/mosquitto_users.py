"""Another name for the built-in support of Mosquitto's password file.

It does what the option `access.password_file` does, for configurations that name it as a plugin:

    plugins:
      mosquitto_users.MosquittoUsers: {password_file: /etc/mosquitto/passwd}
      broker_ext.DurableSessionPlugin: {data: /var/lib/broker}
"""

from broker_ext import PasswordFilePlugin


class MosquittoUsers(PasswordFilePlugin):
    pass
