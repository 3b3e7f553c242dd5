"""A client finds out by itself whether servers would reject its certificate."""

import sys

import pytest

from shardkv.wire.security.certificate_checks import DefectKind, client_defect
from shardkv.wire.security.tls import BadCertificate
from tests.wire.own_ca import SERVER, new_ca, new_user, revocation_list, write_files

pytestmark = pytest.mark.versions

ROOT, OTHER = new_ca("root"), new_ca("other")


def kind_of(tls):
    defect = client_defect(tls)
    return defect and defect.kind


@pytest.mark.costly
@pytest.mark.parametrize("trusted", [ROOT, OTHER], ids=["own issuer", "only the servers' issuer"])
@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({}, None),
        ({"usages": ()}, None),
        ({"usages": [SERVER]}, DefectKind.USAGE),
        ({"key_usage": "key_encipherment"}, DefectKind.USAGE),
        ({"days": -0.01}, DefectKind.EXPIRED),
        ({"begins": 0.01}, DefectKind.NOT_YET_VALID),
    ],
)
def test_dates_and_usages_are_checked_without_cryptography(options, kind, trusted, tmp_path, monkeypatch):
    tls = write_files(tmp_path, [new_user(ROOT, "app", **options)], [trusted])
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert kind_of(tls) == (kind or (DefectKind.UNTRUSTED if trusted is OTHER else None))


def test_a_revoked_certificate_and_an_expired_list_are_defects(tmp_path):
    app = new_user(ROOT, "app")
    for crl, kind in (
        (revocation_list(ROOT), None),
        (revocation_list(ROOT, app), DefectKind.REVOKED),
        (revocation_list(ROOT, days=-1), DefectKind.REVOCATION_LIST),
    ):
        assert kind_of(write_files(tmp_path, [app], [ROOT], crl)) == kind


def test_files_that_cannot_be_loaded_raise(tmp_path):
    tls = write_files(tmp_path, [new_user(ROOT, "app")], [ROOT])
    tls.key.write_text("")
    with pytest.raises(BadCertificate):
        client_defect(tls)
