"""A paho client with the old callback API, which is paho's default, is refused at once."""

import pytest
from paho.mqtt.client import Client, MQTTv5

from broker_ext.client import AsyncCommander, AsyncFollower, Commander, Follower


@pytest.mark.filterwarnings("ignore:Callback API version 1")
@pytest.mark.parametrize("kind", [Commander, AsyncCommander, Follower, AsyncFollower])
def test_the_error_names_the_remedy_and_nothing_is_created(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=r"CallbackAPIVersion\.VERSION2"):
        kind("name", client=Client(client_id="backend", protocol=MQTTv5))
    assert not list(tmp_path.iterdir())
