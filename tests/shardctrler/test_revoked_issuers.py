"""`revoke` takes only the certificates of CAs that the cluster trusts, and leaves an admin who can connect."""

import asyncio

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.security.tls import MAX_REPORTED_AUTHORITIES, TlsFiles
from shardkv_ops.admin.access.issuers import Issuers
from shardkv_ops.admin.access.revocations import Revoker, read_given
from shardkv_ops.admin.errors import Failed
from shardkv_ops.process.cluster_wide.revocation_checks import check_admin_remains
from tests.doubles import admin_session
from tests.doubles.dialling import Scripted, gone
from tests.shardctrler.sample_messages import request
from tests.wire.own_ca import SERVER, new_ca, new_leaf, new_user, write_files

ROOT, NEW, STAGING, NAMESAKE = new_ca("root"), new_ca("new"), new_ca("staging"), new_ca("root")
ISSUING, FOR_USERS = new_ca("issuing", ROOT), new_ca("users", ROOT)


class Shell:
    """An admin with the CAs `own`, at a cluster that trusts those in `servers`. A cluster of 0.8 has None."""

    def __init__(self, directory, servers=(ROOT,), own=(ROOT,), issuer=ROOT):
        self.directory, self.reported = directory, {}
        if servers is not None:
            server = write_files(directory / "server", [new_leaf(ISSUING), ISSUING], servers)
            self.reported = TlsFiles(server).status().authorities
        self.tls = write_files(directory / "admin", [new_user(issuer, "root")], own)

    def file(self, *chain):
        path = self.directory / "stolen.pem"
        path.write_bytes(b"".join(each.pem for each in chain))
        return path

    def pki(self, name, authority, *issued):
        (path := self.directory / name).mkdir()
        (path / "ca.pem").write_bytes(authority.pem)
        for number, each in enumerate(issued):
            (path / f"{number}.pem").write_bytes(each.pem)
        return path

    def revoke(self, *paths, keep_newest=False, force=False):
        users = ["app"] if any(path.is_dir() for path in paths) else []
        revoker = Revoker(paths, nodes=[], users=users, keep_newest=keep_newest, force=force)
        return revoker.choose(Issuers(self.tls, self.reported, paths))


@pytest.mark.costly
@pytest.mark.parametrize("servers", [[ROOT], None])
@pytest.mark.parametrize("foreign", [STAGING, NAMESAKE])
def test_the_files_of_another_ca_are_rejected(servers, foreign, tmp_path):
    shell, app = Shell(tmp_path, servers), new_user(foreign, "app")
    right, wrong = shell.pki("pki", ROOT, new_user(ROOT, "app")), shell.pki("staging", foreign, app)
    for paths, force in (
        ([wrong], False),
        ([wrong], True),
        ([right, wrong], False),
        ([shell.file(app)], False),
    ):
        with pytest.raises(Failed, match=r"does not trust \('CN=.*so nothing is revoked"):
            shell.revoke(*paths, force=force)
    choice = shell.revoke(right)
    assert len(choice.chosen) == 1 and not choice.warnings


def test_the_servers_cas_count_and_not_those_of_the_shell(tmp_path):
    shell = Shell(tmp_path, servers=[ROOT, NEW], own=[ROOT, STAGING])
    assert shell.revoke(shell.pki("new", NEW, new_user(NEW, "app"))).chosen
    assert shell.revoke(shell.file(new_user(NEW, "app"))).chosen
    with pytest.raises(Failed, match="does not trust"):
        shell.revoke(shell.file(new_user(STAGING, "app")))


def test_servers_with_a_large_bundle_report_no_cas(tmp_path):
    bundle = [ROOT, *(new_ca(f"public {n}") for n in range(MAX_REPORTED_AUTHORITIES - 2))]
    assert len(Shell(tmp_path, bundle).reported) == MAX_REPORTED_AUTHORITIES
    assert not Shell(tmp_path, [*bundle, NEW]).reported


def test_an_intermediate_ca_is_found_or_needs_force(tmp_path):
    shell, app = Shell(tmp_path), new_user(FOR_USERS, "app")
    assert shell.revoke(shell.file(new_user(ISSUING, "app"))).chosen, "the servers have the same issuer"
    assert shell.revoke(shell.file(app, FOR_USERS)).chosen
    assert shell.revoke(shell.pki("users", FOR_USERS, app)).chosen
    with pytest.raises(Failed, match="append its certificate to the file, or add --force"):
        shell.revoke(shell.file(app))
    forced = shell.revoke(shell.file(app), force=True)
    assert forced.chosen and "revoking has no effect" in forced.warnings[0]
    assert Shell(tmp_path, issuer=FOR_USERS).revoke(shell.file(app)).chosen, "the admin has the same issuer"


def test_a_newer_certificate_of_another_ca_is_not_the_one_to_keep(tmp_path):
    old, working = new_user(ROOT, "app", begins=-3), new_user(ROOT, "app", begins=-2)
    shell = Shell(tmp_path)
    choice = shell.revoke(shell.pki("pki", ROOT, old, working, new_user(STAGING, "app")), keep_newest=True)
    assert [each.certificate for each in choice.chosen] == [old.certificate]
    assert len(choice.recorded) == 2 and "skips" in choice.warnings[0]


@pytest.mark.parametrize(
    ("options", "can_connect"),
    [
        ({}, True),
        ({"usages": ()}, True),
        ({"usages": [SERVER]}, False),
        ({"days": -0.1}, False),
        ({"begins": 1}, False),
    ],
)
def test_only_a_valid_certificate_for_clients_can_connect(options, can_connect, tmp_path):
    (found,) = read_given(Shell(tmp_path).file(new_user(ROOT, "root", **options)))
    assert found.can_connect == can_connect


OWN, ANOTHER = (1).to_bytes(16), (2).to_bytes(16)


@pytest.mark.parametrize(
    ("caller", "revoke", "is_allowed"),
    [
        ("root", request(1, user="root", caller=OWN), False),
        ("root", request(1, user="root", caller=OWN, certified=["app"]), False),
        ("root", request(1, user="root", caller=OWN, certified=["web"]), True),
        ("root", request(1, user="root", caller=OWN, certified=["root"]), True),
        ("root", request(1, user="root", caller=OWN, force=True), True),
        ("root", request(1, user="root", caller=ANOTHER), True),
        # An admin logs in with a token, over the certificate of another user.
        ("web", request(1, user="root", caller=ANOTHER), True),
        ("web", request(1, user="app", caller=OWN), False),
        ("operator", request(1, user="root", caller=ANOTHER), False),
        ("operator", request(1, user="app", caller=ANOTHER), True),
    ],
)
def test_an_admin_with_only_a_token_does_not_count(caller, revoke, is_allowed):
    accounts = Accounts()
    for name, role in (("root", "admin"), ("web", "admin"), ("app", "read-write")):
        accounts = accounts.with_user(pb.SetUser(name=name, create=True, role=role))
    check_admin_remains(accounts, revoke, caller)  # Without access control, any certificate will do.
    if is_allowed:
        check_admin_remains(accounts.with_access_control(True), revoke, caller)
    else:
        with pytest.raises(AdminRejection, match=r"no admin would have a certificate left.*--force"):
            check_admin_remains(accounts.with_access_control(True), revoke, caller)


def run_revoker(shell, paths, revoked=(), warning=""):
    """Revoke the files, and the user "app" in the directories. The controllers reply with `warning`.

    Returns the new revocations, the number of earlier ones, and the warnings.
    """
    session = admin_session(
        users=lambda _: {"revoked": revoked, "users": []}, change=lambda *_: (1, warning), last_address="c:1"
    )
    session.dialer = Scripted(gone)  # Without the controllers' status, the CAs of the shell count.
    revoker, warnings = Revoker(paths, nodes=[], users=["app"], keep_newest=False, force=False), []
    new, earlier = asyncio.run(revoker.revoke(session, shell.tls, 1.0, warnings.append))
    return new, earlier, warnings


def test_a_given_file_and_a_named_user_of_a_directory_are_revoked_once(tmp_path):
    shell = Shell(tmp_path, servers=None)
    pki = shell.pki("pki", ROOT, new_user(ROOT, "app"), new_user(ROOT, "spared"))
    paths = [pki, shell.file(new_user(ROOT, "ada"))]
    (app, ada), earlier, warnings = run_revoker(shell, paths)
    assert (app["user"], ada["user"], earlier) == ("app", "ada", 0)
    assert ["no directory of `shardkv certs`" in each for each in warnings] == [True]
    (pki / "issued").mkdir()
    assert run_revoker(shell, paths, revoked=[app]) == ([ada], 1, [])


def test_revoke_shows_its_own_warning_and_that_of_the_controllers(tmp_path):
    shell = Shell(tmp_path, servers=None)
    pki = shell.pki("pki", ROOT, new_user(ROOT, "app"), new_user(STAGING, "app"))
    (pki / "issued").mkdir()
    _, _, (own, theirs) = run_revoker(shell, [pki], warning="a replica is silent")
    assert "which this command skips" in own and theirs == "a replica is silent"


def test_a_mistaken_name_is_reported_without_the_cluster(tmp_path):
    pki = Shell(tmp_path, servers=None).pki("pki", ROOT, new_user(ROOT, "app"))
    with pytest.raises(Failed, match="no certificate for the user 'apq'"):
        Revoker([pki], nodes=[], users=["apq"], keep_newest=False, force=False)
