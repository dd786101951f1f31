"""An embedded node that restarts itself sends no new credentials to a former address."""

import shutil

import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.config.yaml_file import PLUGIN
from tests.broker_ext.cluster.nats_server import server
from tests.broker_ext.sinks.receiver import answering
from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket, pytest.mark.promise("P24g")]


async def test_a_node_keeps_its_credentials_through_its_own_restart(tmp_path):
    ours = make_certificate(tmp_path)
    files = f'cert_file: "{ours.certfile}", key_file: "{ours.keyfile}", ca_file: "{ours.certfile}"'
    (token := tmp_path / "token").write_text("old")
    shutil.copy(ours.certfile, cert_file := tmp_path / "node.crt")
    async with server(tmp_path, f"tls {{ {files}, verify: true }}") as port, answering() as vendor:
        hook = {"type": "webhook", "url": vendor.url, "filters": ["orders/#"]}
        hook["header_files"] = {"Authorization": str(token)}
        cluster = {"name": "a", "servers": [f"tls://localhost:{port}"], "address": "127.0.0.1"}
        cluster |= {"ca_file": ours.certfile, "cert_file": str(cert_file), "key_file": ours.keyfile}
        options = {"sinks": {"erp": hook}, "cluster": cluster | {"log_max_bytes": "1GiB"}}
        (file := tmp_path / "broker.yaml").write_text(
            yaml.safe_dump({"plugins": {PLUGIN: options}})
        )
        async with DurableBroker(tmp_path / "d", bind=f"127.0.0.1:{free_port()}", config=file) as b:
            service = b.plugin._service
            first = await until(lambda: service._is_listening and service.broker, timeout_s=60)
            file.write_text(file.read_text().replace("127.0.0.1:", "127.0.0.2:"))
            file.write_text(file.read_text().replace("localhost:", "127.0.0.2:"))
            token.write_text("new")
            cert_file.write_text("a certificate with which the node could not start")
            assert len((await service._reload(service._access)).failures) == 2
            service._member._moved()
            await until(lambda: service._is_listening and service.broker is not first, timeout_s=60)
            await b.publish("orders/1", "")
            await until(lambda: vendor.requests)
            assert vendor.requests[0].headers["authorization"] == "old"
