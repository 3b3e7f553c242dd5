"""The HTTP proxy with TLS."""

import signal
import ssl

import pytest
from click.testing import CliRunner

from shardkv.testing import ThrowawayCluster
from shardkv_ops.cli.main import main
from tests.addons.http.clients import curl, http_proxy
from tests.helpers.waiting import until


@pytest.mark.processes
def test_curl_uses_https_and_gets_a_renewed_certificate(tmp_path):
    def certify(*options):
        assert CliRunner().invoke(main, ["certs", str(tmp_path), *options]).exit_code == 0

    def is_current_certificate_served():
        served = ssl.get_server_certificate(("127.0.0.1", http.port))
        return served.strip() in (tmp_path / "http.pem").read_text()

    certify()
    certify("--http")
    ca = str(tmp_path / "ca.pem")
    options = [
        "--tls-cert",
        str(tmp_path / "http.pem"),
        "--tls-key",
        str(tmp_path / "http.key"),
        "--tls-ca",
        ca,
    ]
    with (
        ThrowawayCluster(tls_cert=tmp_path / "node.pem", tls_key=tmp_path / "node.key", tls_ca=ca) as cluster,
        http_proxy(cluster, *options) as (process, http),
    ):
        url = f"https://127.0.0.1:{http.port}/v1"
        assert curl("--cacert", ca, "--fail", "-X", "PUT", "-d", "v", f"{url}/kv/k").returncode == 0
        assert curl("--cacert", ca, "-H", "Host: any.example", f"{url}/kv/k").stdout == "v"
        assert curl(f"http://127.0.0.1:{http.port}/v1/kv/k").returncode != 0
        old = (tmp_path / "http.pem").read_text()
        certify("--http")
        assert (tmp_path / "http.pem").read_text() != old
        process.send_signal(signal.SIGHUP)
        until(is_current_certificate_served)
        assert curl("--cacert", ca, f"{url}/ls").stdout == '["k"]\n'
