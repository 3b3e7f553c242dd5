"""The web page of real nodes with TLS and access control, in a real browser and under a known load."""

import hashlib
import sys
from base64 import b64encode
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from shardkv import ShardClerk
from tests.addons.web.browser import in_a_browser, open_browser, shard_table, text_of
from tests.helpers.waiting import until
from tests.ops.node.command_line import (
    elsewhere,  # noqa: F401
    files,
    succeed,
    tls,
)
from tests.ops.node.loopback_nodes import HOSTS, Nodes

pytestmark = [
    pytest.mark.costly,
    pytest.mark.processes,
    pytest.mark.usefixtures("replicas_from_nursery"),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback"),
    in_a_browser,
]

DARKEST_ROW = """const canvas = byId('heat'), x = canvas.width - 1;
    if (byId('picture').hidden) return null;
    const reds = data.rows.map((_, y) => canvas.getContext('2d').getImageData(x, 2 * y + 1, 1, 1).data[0]);
    return byId('keys').children[reds.indexOf(Math.min(...reds))].title"""


def pin(certificate):
    """The argument that makes Chromium trust this certificate's key, in place of an imported CA."""
    key = x509.load_pem_x509_certificate(Path(certificate).read_bytes()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return f"--ignore-certificate-errors-spki-list={b64encode(digest).decode()}"


@pytest.mark.timeout(240)
def test_the_page_of_nodes_shows_the_load_to_each_user_and_then_an_outage(tmp_path):
    succeed(f"certs pki --node {','.join(HOSTS[:3])}")
    succeed("certs pki --client --name root")
    with Nodes(lambda n: files(f"pki/{HOSTS[n]}/node")) as nodes:
        for n in range(3):
            nodes.start(n, SHARDKV_NODE_WEB="true")
        assert nodes.run("init --admin root").exit_code == 0
        login = f"--controllers {nodes.join} {files('pki/root')}"
        tokens = {
            "root": succeed(f"admin user token root {login}").strip(),
            "app": succeed(f"admin user add app --role read-only --prefix app/ {login}").strip(),
        }
        clerk = nodes.enter_context(ShardClerk(nodes.addresses, timeout=60.0, tls=tls("pki/root")))
        browser = nodes.enter_context(open_browser(tmp_path / "profile", pin(f"pki/{HOSTS[0]}/node.pem")))

        def visit(user, path):
            browser.get(f"https://{user}:{tokens[user]}@{HOSTS[0]}:{nodes.port + 2}/{path}")

        visit("root", "")
        until(lambda: text_of(browser, "#verdict") == "Healthy")
        for _ in range(130):
            clerk.get("orders/1", consistency="any")
        browser.find_element("id", "key").send_keys("orders/1")
        assert len(shard_table(browser)) == 1
        until(lambda: browser.execute_script("return [...filtered(last)][0].reads") == 130)

        def darkest_row_under_load():
            for n in range(50):
                clerk.get(f"orders/{n % 10}/item", consistency="any")
                if n % 2:
                    clerk.get(f"{n % 10}/item")
            return browser.execute_script(DARKEST_ROW)

        visit("root", "heat")
        until(lambda: darkest_row_under_load() == "orders/")
        visit("app", "heat")
        until(lambda: browser.execute_script(DARKEST_ROW))
        assert "orders" not in browser.page_source

        visit("root", "")
        until(lambda: text_of(browser, "#verdict") == "Healthy")
        nodes.kill(1, 2)
        until(lambda: text_of(browser, "#verdict").startswith("Critical"))
        assert HOSTS[1] in text_of(browser, "#problems")
