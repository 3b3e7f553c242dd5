"""What an operator does about TLS files that expire. The log and `status` give the same advice.

It does not depend on who has issued the certificate, because a CA's name does not prove that.
"""

from __future__ import annotations

WARNING_DAYS = 30  # The warnings begin this long before a certificate or one of its CAs expires.
AUTHORITY_DAYS = 3653  # The default lifetime of a CA from `shardkv certs` is ten years.

LIST_ADVICE = "get a current one from your CA, as with `openssl ca -gencrl`, and replace the file"
_REPLACE = "Then replace the TLS files (under systemd, with `shardkv node --install`; in pods, in their Secret)"


def certificate_advice(expiring_ca: str) -> str:
    """`expiring_ca` is the subject of the CA that expires first, or "" if the certificate itself does."""
    if not expiring_ca:
        return f"renew it by repeating its `shardkv certs` command, or at your own CA. {_REPLACE}"
    return (
        f"renew the CA {expiring_ca!r}. If `shardkv certs` has created it, repeat a `shardkv certs` command "
        f"with `--ca-days {AUTHORITY_DAYS}`, and if it is your own, renew it at its issuer. {_REPLACE}, "
        "and any client's file that contains that CA"
    )
