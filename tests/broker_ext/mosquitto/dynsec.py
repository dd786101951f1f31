"""Builds the JSON file of Mosquitto's dynamic security plugin."""

import json

from tests.broker_ext.access.deployment import users

SEND, RECEIVE = "publishClientSend", "publishClientReceive"
LITERAL, PATTERN = "subscribeLiteral", "subscribePattern"
DEFAULTS = {SEND: False, RECEIVE: True, "subscribe": False, "unsubscribe": True}
HASH = users("").strip(":\n")


def role(name, *rules, **more):
    """Each rule is a kind and a filter. The filter of a denial begins with !."""
    acls = [
        {"acltype": kind, "topic": topic.lstrip("!"), "allow": topic[0] != "!", "priority": -number}
        for number, (kind, topic) in enumerate(rules)
    ]
    return {"rolename": name, "acls": acls, **more}


def user(name, *roles, **more):
    _, _, iterations, salt, digest = HASH.split("$")
    password = {"password": digest, "salt": salt, "iterations": int(iterations)}
    return {"username": name, "roles": [{"rolename": one} for one in roles], **password, **more}


def content(clients, roles, defaults=DEFAULTS, **more):
    return json.dumps({"clients": clients, "roles": roles, "defaultACLAccess": defaults, **more})
