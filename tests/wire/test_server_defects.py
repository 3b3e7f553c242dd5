"""A running server switches only to TLS files that others accept, and judges the chain in use."""

import asyncio
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from shardkv.wire.security.auth import certificate_id
from shardkv.wire.security.certificate_checks import Holder
from shardkv.wire.security.tls import MAX_DIALLED_HOSTS, summarize
from tests.wire.own_ca import CLIENT, SERVER, new_ca, new_leaf, revocation_list
from tests.wire.tls_process import OTHER, ROOT, Process, under

pytestmark = pytest.mark.versions

ISSUING = new_ca("issuing", ROOT)
SECOND = 1 / 86_400


@pytest.mark.costly
@pytest.mark.parametrize(
    ("chain", "cause"),
    [
        ([new_leaf(ROOT, usages=[SERVER])], "does not allow clientAuth"),
        ([new_leaf(ROOT, usages=[CLIENT])], "does not allow serverAuth"),
        (under(usages=[SERVER]), "does not allow clientAuth"),
        ([new_leaf(ROOT, key_usage="key_encipherment")], "digitalSignature"),
        ([new_leaf(ROOT, key_usage="key_agreement")], "digitalSignature"),
        ([new_leaf(ROOT, days=-0.01)], "has expired"),
        (under(days=-0.01), "has expired"),
        ([new_leaf(ROOT, begins=0.5)], "not valid yet"),
        (under(begins=0.5), "not valid yet"),
        ([new_leaf(ROOT, hosts=["127.0.0.2"])], "not valid for the host 127.0.0.1"),
        ([new_leaf(ROOT, uri=None)], "needs the URI shardkv://c/group/1/replica/2 or shardkv://c"),
        ([new_leaf(ROOT, uri="shardkv://d")], "needs the URI"),
        ([new_leaf(ROOT, uri="shardkv://c/group/2")], "needs the URI"),
        ([new_leaf(ROOT, uri="shardkv://c/group/1")], "no longer valid for every process"),
        ([new_leaf(ISSUING)], "append any intermediate CAs"),
        ([new_leaf(OTHER)], "has signed it"),
        ([new_leaf(ROOT, key=ed25519.Ed25519PrivateKey.generate())], "gRPC clients reject it"),
        ([new_leaf(ROOT, key=ec.generate_private_key(ec.SECP521R1()))], "gRPC clients reject it"),
    ],
)
def test_a_certificate_that_others_would_reject_is_not_used(chain, cause, tmp_path):
    process = Process(tmp_path)
    assert cause in process.renew(chain)
    (shown,) = process.problems()
    assert "the old ones stay in use" in shown and cause in shown
    assert process.metric("certificate_files_broken") == 1
    assert not process.renew([new_leaf(ROOT)]) and not process.problems()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("chain", "trusted"),
    [
        ([new_leaf(ROOT, usages=())], [ROOT]),
        ([new_leaf(ROOT, key_usage="digital_signature")], [ROOT]),
        ([new_leaf(ROOT, key=ec.generate_private_key(ec.SECP384R1()))], [ROOT]),
        ([new_leaf(ROOT, key=rsa.generate_private_key(65537, 2048))], [ROOT]),
        ([new_leaf(ISSUING), ISSUING], [ROOT]),
        ([new_leaf(ISSUING), ISSUING, ROOT], [ROOT]),
        ([new_leaf(ISSUING)], [ROOT, ISSUING]),
        ([new_leaf(ROOT)], [new_ca("unused", days=-0.5), ROOT]),
    ],
)
def test_a_usable_certificate_is_used(chain, trusted, tmp_path):
    process = Process(tmp_path)
    assert not process.renew(chain, trusted) and not process.problems()


@pytest.mark.costly
def test_a_certificate_is_used_once_it_is_valid(tmp_path):
    process = Process(tmp_path)
    assert "not valid yet" in process.renew([new_leaf(ROOT, begins=2 * SECOND)])

    async def poll():
        async with asyncio.timeout(20):
            while process.files.problem:
                await asyncio.sleep(0.05)
                await process.files.reload_if_changed()

    asyncio.run(poll())
    assert process.files.reloads == 1


def test_a_revoked_certificate_is_not_used_but_a_list_that_revokes_the_own_one_is(tmp_path):
    own, listed, stored = new_leaf(ROOT), new_leaf(ROOT), new_leaf(ROOT)
    process = Process(tmp_path, [own], crl=revocation_list(ROOT))
    process.files.revoke([certificate_id(summarize(stored.certificate))])
    assert "the cluster has revoked it" in process.renew([stored], crl=revocation_list(ROOT))
    assert "lists it as revoked" in process.renew([listed], crl=revocation_list(ROOT, listed))
    assert not process.renew([own], crl=revocation_list(ROOT, own))
    assert "lists it as revoked" in process.problems()[0]
    assert not process.renew([new_leaf(ROOT)], crl=revocation_list(ROOT, own)) and not process.problems()
    process.files.revoke([bytes.fromhex(process.files.status().id)])
    assert "the cluster has revoked it" in process.problems()[0]


def test_the_list_of_an_intermediate_ca_is_accepted(tmp_path):
    process = Process(tmp_path, [new_leaf(ISSUING), ISSUING], crl=revocation_list(ISSUING))
    assert not process.renew([new_leaf(ISSUING), ISSUING], crl=revocation_list(ISSUING))


@pytest.mark.costly
def test_a_ca_is_replaced_only_in_the_order_of_the_manual(tmp_path):
    old, new = [new_leaf(ROOT)], [new_leaf(OTHER)]
    process = Process(tmp_path, old)
    for trusted in ([OTHER], [ROOT, OTHER]):
        assert "has not trusted so far" in process.renew(new, trusted)
    assert not process.renew(old, [ROOT, OTHER])
    assert "has signed it" in process.renew(old, [OTHER])
    assert not process.renew(new, [ROOT, OTHER])
    assert not process.renew(new, [OTHER])


def test_a_renewed_ca_with_the_same_key_needs_no_steps_and_ends_the_warning(tmp_path):
    expiring = new_ca("root", begins=-300, days=5, key=ROOT.key)
    process = Process(tmp_path, trusted=[expiring])
    assert process.problems()
    assert not process.renew([new_leaf(ROOT)], [expiring, ROOT]) and not process.problems()


def test_an_expired_certificate_may_be_replaced_by_one_of_another_ca(tmp_path):
    process = Process(tmp_path, [new_leaf(ROOT, days=-0.5)])
    (shown,) = process.problems()
    assert "has EXPIRED" in shown
    assert not process.renew([new_leaf(OTHER)], [OTHER])


@pytest.mark.costly
def test_a_renewal_keeps_the_hosts_that_clients_have_dialled(tmp_path):
    process = Process(tmp_path, [new_leaf(ROOT, hosts=["127.0.0.1", "kv.example.com", "unused.example.com"])])
    for address in (
        "kv.example.com:7400",
        "never.example.com:1",
        "",
        "a" * 200 + ":1",
        ".:1",
        "é..x:1",
        "\0:1",
    ):
        process.files.record_dialled(address)
    assert "lacks the host kv.example.com" in process.renew([new_leaf(ROOT)])
    assert not process.renew([new_leaf(ROOT, hosts=["127.0.0.1", "*.example.com"])])
    for number in range(2 * MAX_DIALLED_HOSTS):
        process.files.record_dialled(f"host{number}:1")
    assert len(process.files.dialled_hosts) == MAX_DIALLED_HOSTS


def test_a_redis_proxy_needs_a_host_of_its_old_certificate_and_no_user(tmp_path):
    def chain(issuer=ROOT, name="", hosts=("a.example.com", "b.example.com")):
        return [new_leaf(issuer, name, hosts, uri=None)]

    process = Process(tmp_path, chain(), holder=Holder.redis_proxy())
    assert "of the user 'app'" in process.renew(chain(name="app"))
    assert "names no host" in process.renew(chain(hosts=[]))
    assert "has none of the hosts" in process.renew(chain(hosts=["localhost"]))
    assert not process.renew(chain(OTHER, hosts=["b.example.com"]), [ROOT, OTHER])


def test_a_redis_proxy_may_keep_only_a_wildcard_host(tmp_path):
    def chain(*hosts):
        return [new_leaf(ROOT, "", hosts, uri=None)]

    process = Process(tmp_path, chain("*.example.com", "a.example.org"), holder=Holder.redis_proxy())
    assert not process.renew(chain("*.example.com"))


def test_a_signal_reloads_unchanged_files_which_a_poll_does_not(tmp_path):
    files = Process(tmp_path).files
    asyncio.run(files.reload_if_changed())
    assert files.reloads == 0
    files._reloader.force_next_check()
    asyncio.run(files.reload_if_changed())
    assert files.reloads == 1


def test_a_process_starts_with_a_defect_reports_it_and_still_loads_new_cas(tmp_path, caplog):
    chain = [new_leaf(ROOT, usages=[SERVER])]
    process = Process(tmp_path, chain)
    (shown,) = process.problems()
    assert "uses TLS files that its peers or clients reject" in shown and "clientAuth" in shown
    assert process.metric("certificate_files_broken") == 1
    assert not process.renew(chain, [ROOT, OTHER]) and process.problems() == [shown]
    assert caplog.text.count("clientAuth") == 1
    assert not process.renew([new_leaf(ROOT)]) and not process.problems()


@pytest.mark.costly
@pytest.mark.parametrize(("days", "is_reported"), [(29.9, True), (30.1, False)])
@pytest.mark.parametrize("expiring", ["own", "issuing", "root"])
@pytest.mark.parametrize("is_in_ca_file", [False, True])
def test_the_whole_chain_is_judged(days, is_reported, expiring, is_in_ca_file, tmp_path, caplog):
    lifetimes = {"own": 90, "issuing": 90, "root": 90} | {expiring: days}
    root = new_ca("root", days=lifetimes["root"], begins=-300)
    issuing = new_ca("issuing", root, days=lifetimes["issuing"], begins=-300)
    own = new_leaf(issuing, days=lifetimes["own"], begins=-300)
    chain, trusted = ([own], [root, issuing]) if is_in_ca_file else ([own, issuing], [root])
    process = Process(tmp_path, chain, [*trusted, new_ca("old", days=1)])
    assert process.metric("certificate_expiry_time_seconds") == pytest.approx(
        time.time() + days * 86_400, abs=60
    )
    shown = "".join(process.problems())
    for text in (shown, caplog.text):
        assert ("`shardkv certs`" in text and "your own" in text) == is_reported
        assert (f"the CA 'CN={expiring}'" in text) == (is_reported and expiring != "own")
