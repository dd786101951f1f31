"""The commands of the page `shards`. `serve` gets a free port, and the extra is installed."""

import re
from pathlib import Path

import pytest

from tests.broker_ext.shards.served import served
from tests.support.manual import blocks, sh
from tests.support.ports import HOST, free_port
from tests.support.processes import serving

pytestmark = pytest.mark.campaign


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def lines_of(word):
    (text,) = [text for text in blocks("shards", "sh") if word in text]
    return text.replace("\\\n", "").splitlines()


def serve(line):
    count, data = re.fullmatch(r"amqtt-durable serve --shards (\d+) --data (\S+)", line).groups()
    return served(Path(data), int(count))


def test_shards_serve_and_are_all_up():
    _, line = lines_of("pip install")
    with serve(line) as broker:
        sh(*lines_of("amqtt-durable shards"))
        assert broker.stop() == 0


def test_the_default_store_is_split_and_served():
    with serving(
        "--bind", f"{HOST}:{free_port()}", "--data", "amqtt-durable-data", "--admin", "off"
    ):
        pass
    split, line = lines_of("amqtt-durable split")
    sh(split)
    with serve(line) as broker:
        assert broker.line.endswith("4 shards")


def test_the_files_for_three_hosts_and_a_load_balancer_are_written():
    sh(*lines_of("cluster-init"))
    assert Path("cluster/_haproxy/haproxy.cfg").exists()
    assert "count: 6" in Path("cluster/a.example/broker.yaml").read_text()
