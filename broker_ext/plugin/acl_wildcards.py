"""Keeps a leading wildcard of amqtt's ACL plugin from granting topics such as ``$aws/things/x``.

amqtt drops messages to ``$`` topics, so the plugin never had to exclude them. Under the reserved
roots, a wildcard grants what it grants in amqtt, where ``#`` lets a user read ``$SYS``. The
correction is made on the plugin itself, so that it also applies to a subclass.
"""

from typing import Any

from amqtt.plugins.topic_checking import TopicAccessControlListPlugin

from broker_ext.wire.names import is_reserved


def correct_acl_wildcards(plugin: Any) -> None:
    """Correct a topic plugin, if it matches topics as amqtt's ACL plugin does."""
    if getattr(plugin, "topic_ac", None) is TopicAccessControlListPlugin.topic_ac:
        plugin.topic_ac = _grants


def _grants(topic_requested: str, topic_allowed: str) -> bool:
    needs_name = topic_requested.startswith("$") and not is_reserved(topic_requested.encode())
    if needs_name and topic_allowed.startswith(("+", "#")):
        return False
    return bool(TopicAccessControlListPlugin.topic_ac(topic_requested, topic_allowed))
