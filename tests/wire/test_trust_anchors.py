"""An intermediate CA in the CA file is a trust anchor, which excludes the other CAs below the same root."""

import ssl

import pytest

from shardkv.wire.security.certificate_checks import DefectKind, client_defect, server_defect
from shardkv.wire.security.tls import BadCertificate, TlsFiles
from shardkv_ops.admin.access.issuers import Issuers, Trust
from tests.wire.own_ca import SERVER, new_ca, new_leaf, new_user, revocation_list, write_files
from tests.wire.tls_process import REPLICA, Process

pytestmark = pytest.mark.versions

ROOT = new_ca("company")
OURS, SIBLING = new_ca("ours", ROOT), new_ca("sibling", ROOT)
NAMESAKE, BELOW = new_ca("ours", ROOT), new_ca("below", OURS)


def defect_kind(tls):
    defect = server_defect(TlsFiles(tls).presented, REPLICA)
    return defect and defect.kind


@pytest.mark.costly
@pytest.mark.parametrize(
    ("issuers", "trusted", "is_trusted"),
    [
        ([OURS], [OURS], True),
        ([OURS, ROOT], [OURS], True),
        ([BELOW, OURS], [OURS], True),
        ([OURS], [ROOT], True),
        ([SIBLING], [OURS, ROOT], True),
        ([SIBLING], [OURS], False),
        ([SIBLING, ROOT], [OURS], False),
        ([SIBLING, OURS, ROOT], [OURS], False),
        ([NAMESAKE, ROOT], [OURS], False),
        ([ROOT], [OURS], False),
    ],
)
def test_a_chain_must_pass_through_a_ca_of_the_file(issuers, trusted, is_trusted, tmp_path):
    tls = write_files(tmp_path, [new_leaf(issuers[0]), *issuers], trusted)
    assert (defect_kind(tls) is None) == (client_defect(tls) is None) == is_trusted
    if is_trusted:
        tls.check_signed("127.0.0.1")
    else:
        with pytest.raises(BadCertificate, match="has signed it"):
            tls.check_signed("127.0.0.1")


def test_a_certificate_that_is_no_ca_is_no_trust_anchor(tmp_path):
    own = new_leaf(OURS)
    for trusted in ([own], [own, OURS]):
        tls = write_files(tmp_path, [own, OURS], trusted)
        assert "nothing but CAs" in server_defect(TlsFiles(tls).presented, REPLICA).text
        with pytest.raises(BadCertificate, match="has signed it"):
            tls.check_signed()
    assert defect_kind(write_files(tmp_path, [own], [own, OURS, ROOT])) is None


@pytest.mark.parametrize(
    ("options", "kind"), [({"days": -0.5}, DefectKind.EXPIRED), ({"usages": [SERVER]}, DefectKind.USAGE)]
)
def test_the_dates_and_usages_of_the_anchor_count(options, kind, tmp_path):
    anchor = new_ca("ours", ROOT, **options)
    assert defect_kind(write_files(tmp_path, [new_leaf(anchor)], [anchor])) is kind


def test_the_revocation_list_of_the_anchor_applies(tmp_path):
    kept, revoked = new_leaf(OURS), new_leaf(OURS)
    listed = revocation_list(OURS, revoked)
    assert defect_kind(write_files(tmp_path, [kept], [OURS], listed)) is None
    assert defect_kind(write_files(tmp_path, [revoked], [OURS], listed)) is DefectKind.REVOKED
    assert write_files(tmp_path, [kept], [OURS], listed).server().verify_flags & ssl.VERIFY_CRL_CHECK_LEAF


@pytest.mark.parametrize("is_root_trusted", [False, True])
def test_a_root_counts_for_status_and_revocations_only_if_it_is_in_the_ca_file(is_root_trusted, tmp_path):
    root = new_ca("company", days=10)
    ours, sibling = new_ca("ours", root), new_ca("sibling", root)
    trusted = [ours, root] if is_root_trusted else [ours]
    tls = write_files(tmp_path / "node", [new_leaf(ours), ours, root], trusted)
    status = TlsFiles(tls).status()
    assert status.expiring_ca == ("CN=company" if is_root_trusted else "")

    user = new_user(sibling, "root")
    foreign = write_files(tmp_path / "user", [user, sibling], [root])
    trust = Issuers(tls, status.authorities, [foreign.cert]).trust_in(user.certificate)
    assert trust is (Trust.TRUSTED if is_root_trusted else Trust.FOREIGN)


def test_a_running_server_changes_from_the_root_to_its_own_ca(tmp_path):
    chain = [new_leaf(OURS), OURS]
    process = Process(tmp_path, chain, [ROOT])
    assert not process.renew(chain, [OURS])
    assert "has signed it" in process.renew([new_leaf(SIBLING), SIBLING, ROOT], [OURS])
    assert "has not trusted so far" in process.renew([new_leaf(SIBLING), SIBLING], [ROOT])
    assert not process.renew([new_leaf(OURS)], [OURS])
