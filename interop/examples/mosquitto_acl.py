"""Another name for the built-in support of Mosquitto's ACL file.

It does what the option `access.acl_file` does, for configurations that name it as a plugin:

    plugins:
      mosquitto_acl.MosquittoAcl: {acl_file: /etc/mosquitto/acl}
      broker_ext.DurableSessionPlugin: {data: /var/lib/broker}
"""

from broker_ext import AclFilePlugin


class MosquittoAcl(AclFilePlugin):
    pass
