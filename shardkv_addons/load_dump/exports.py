"""Reads the exports of other stores, and the replies of their HTTP APIs.

    etcdctl get -w json, /v3/kv/range:
        {"header": {…}, "kvs": [{"key": BASE64, "value": BASE64, "lease": 7, …}], "more": true, "count": 1}
    consul kv export:
        [{"key": TEXT, "flags": 0, "value": BASE64}]
    Consul's /v1/kv/?recurse:
        [{"Key": TEXT, "Flags": 0, "Value": BASE64 or null, "Session": ID, "ModifyIndex": 5, …}]

Single entries of these are recognized too, as `jq` extracts them. etcd omits every field that is empty or zero,
including an empty value and an empty "kvs".
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from shardkv_addons.load_dump.exact_json import Number, Object, fields_of, serialize
from shardkv_addons.load_dump.records import BadRecord, Record, Report, from_base64

ETCD_FIELDS = {"header", "kvs", "more", "count"}
# gRPC tools write these names in camel case. Like all names of an entry, they are compared in lower case.
ETCD_REVISIONS = {"create_revision", "mod_revision", "createrevision", "modrevision"}
ETCD_ENTRY_FIELDS = ETCD_REVISIONS | {"key", "value", "version", "lease"}
CONSUL_INDEXES = {"createindex", "modifyindex", "lockindex"}
CONSUL_ENTRY_FIELDS = CONSUL_INDEXES | {"key", "flags", "value", "session", "namespace", "partition"}
ZERO = Number("0")


def is_etcd_export(document: Any) -> bool:
    if not isinstance(document, Object):
        return False
    fields = dict(document.members)
    return fields.keys() <= ETCD_FIELDS and isinstance(fields.get("header"), Object)


def etcd_records(documents: Iterable[Object], report: Report) -> Iterator[Record]:
    """The records of one or more exports, numbered consecutively. Raises BadRecord."""
    number = 0
    remaining = 0  # The previous document is a page of a range, which has this many more keys.
    for document in documents:
        fields = dict(document.members)
        pairs = fields.get("kvs") or []
        if not isinstance(pairs, list):
            raise BadRecord(number + 1, 'the "kvs" of an etcd export must be an array', "record")
        # The HTTP API writes the count as a string, and etcdctl as a number.
        count = serialize(fields.get("count", ZERO)).strip('"')
        in_range = int(count) if count.isdecimal() else 0
        # The next page of a range begins with the last key of the previous one, or directly after it.
        if remaining and in_range - remaining not in (0, 1):
            _report_truncation(report)
        is_count_only = in_range > 0 and not pairs
        has_more = fields.get("more") is True or is_count_only
        remaining = max(in_range - len(pairs), 1) if has_more else 0
        has_values = False
        for pair in pairs:
            number += 1
            try:
                entry = _etcd_entry(fields_of(pair), report)
            except ValueError as error:
                raise BadRecord(number, str(error), "record") from None
            if entry is None:
                has_values = True  # Its key has a lease, which is reported already.
                continue
            key, value = entry
            if value:
                has_values = True
            yield Record(number, key, value, None, "record")
        if pairs and not has_values:
            report.note("all values in the etcd export are empty, as they are with --keys-only")
    if remaining:
        _report_truncation(report)


def _report_truncation(report: Report) -> None:
    report.gaps.append("the etcd export is incomplete: export again, without --limit or --count-only")


def _is_etcd_entry(fields: Mapping[str, Any]) -> bool:
    return "key" in fields and fields.keys() <= ETCD_ENTRY_FIELDS and not ETCD_REVISIONS.isdisjoint(fields)


def _etcd_entry(fields: Mapping[str, Any], report: Report) -> tuple[bytes, bytes] | None:
    """The key and the value of an entry, or None if it is left out. Raises ValueError."""
    try:
        key = from_base64(fields.get("key"))
        value = from_base64(fields.get("value", ""))
    except ValueError:
        raise ValueError("an etcd export has its keys and values in base64") from None
    report.ignore(fields.keys() - {"key", "value", "lease"})
    if fields.get("lease", ZERO) in (ZERO, "0"):
        return key, value
    # Without a TTL, a lock or a registration would stay forever.
    report.leave_out("with an etcd lease, whose TTL is not in the export", key)
    return None


def _is_consul_entry(fields: Mapping[str, Any]) -> bool:
    return (
        any(isinstance(fields.get(name), Number) for name in ("flags", *CONSUL_INDEXES))
        and {"key", "value"} <= fields.keys() <= CONSUL_ENTRY_FIELDS
        and isinstance(fields["key"], str)
    )


def _consul_entry(fields: Mapping[str, Any], report: Report) -> tuple[bytes, bytes] | None:
    """The key and the value of an entry, or None if it is left out. Raises ValueError."""
    if not isinstance(fields.get("key"), str) or "value" not in fields:
        raise ValueError("an entry of a Consul export needs a key, which is a string, and a value")
    key = fields["key"].encode()
    try:
        value = _consul_value(fields["value"])
    except ValueError:
        subject = "it" if _is_consul_entry(fields) else "another record"
        raise ValueError(f"{subject} has the fields of a Consul export, but this value is not base64") from None
    report.ignore(fields.keys() - {"key", "value", "flags", "session"})
    if fields.get("session"):
        report.leave_out("locked by a Consul session, whose TTL is not in the export", key)
        return None
    if fields.get("flags", ZERO) != ZERO:
        report.note("Consul's flags were not loaded: a key in shardkv has no flags")
    return key, value


def _consul_value(value: Any) -> bytes:
    """Consul ignores the line breaks that the command `base64` writes. Raises ValueError."""
    if value is None:
        return b""
    return from_base64(value.replace("\n", "") if isinstance(value, str) else value)


def warn_of_base64(items: list[Any], report: Report) -> None:
    """Warn if plain records could as well be a file for `consul kv import`, which needs no "flags"."""
    is_likely = False
    for item in items:
        try:
            fields = fields_of(item)
            decoded = _consul_value(fields.get("value"))
        except ValueError:
            return
        if not fields.keys() <= CONSUL_ENTRY_FIELDS:
            return
        # Words such as "true" are valid base64 too, but they have no padding, and decode to no text.
        is_padded = len(decoded) % 3 != 0
        is_text = decoded.decode(errors="ignore").encode() == decoded
        if decoded and (is_padded or is_text):
            is_likely = True
    if is_likely:
        report.note(
            "warning: all values look like base64, and were stored as they are. If this is a file for "
            '`consul kv import`, add "flags": 0 to one of its entries, and load it again to decode them'
        )


class Store(NamedTuple):
    """Another store, whose entries a file may have instead of plain records."""

    name: str
    fields: set[str]  # All fields that its entries can have.
    # Returns the key and the value, or None if the entry is left out. Raises ValueError.
    decode: Callable[[Mapping[str, Any], Report], tuple[bytes, bytes] | None]


ETCD = Store("etcd", ETCD_ENTRY_FIELDS, _etcd_entry)
CONSUL = Store("Consul", CONSUL_ENTRY_FIELDS, _consul_entry)


def store_of(fields: Mapping[str, Any]) -> Store | None:
    """The store that these fields identify. An entry with only a key and a value identifies none."""
    if _is_etcd_entry(fields):
        return ETCD
    if _is_consul_entry(fields):
        return CONSUL
    return None
