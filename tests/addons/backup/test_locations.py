"""A backup's location is a URL, or the path of a directory."""

from shardkv_addons.backup.stores.open import normalize_url


def test_a_bare_name_is_a_directory_if_that_exists_but_a_url_never_is(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "backups").mkdir()
    (tmp_path / "s3:" / "bucket").mkdir(parents=True)
    assert normalize_url("backups") == f"file://{tmp_path.resolve() / 'backups'}"
    assert [normalize_url(url) for url in ("missing", "s3://bucket")] == ["missing", "s3://bucket"]
