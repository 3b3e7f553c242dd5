"""Authentication and encryption: logins, the cluster's secret, and TLS.

Begin with `auth.py`, which defines credentials, callers, and the interfaces for permissions and the audit log.
A connection first passes TLS, if the cluster has it. Then `wire/rpc/handshake.py` checks its login, which
yields a `Caller`. What that caller may do is decided in `shardkv/access/`.

Secrets:

    secrets.py                  challenge-response authentication, and the format of secret files
    secret_rotation.py          replaces the cluster's secret while the cluster runs
    secret_strength.py          recognizes a secret that is easy to guess
    sealing.py                  encrypts sensitive data with the secret, for streams without TLS

Listeners without a login:

    other_machines.py           keeps the web page and the proxies local while access control is off

TLS, from the files to a connection:

    tls_contexts.py             builds SSL contexts from the files
    reloading.py                notices changed files, and keeps the last good version
    certificate_checks.py       checks that peers would accept the files; `certificate_chains.py` finds the CAs
    tls.py                      the current contexts of a server
    client_contexts.py          the current context of a client
    proxy_tls.py                those of a proxy, which is both
    fork_safety.py              keeps a `fork()` out of a client's handshakes
    rejected_certificates.py    finds the certificate of a failed handshake, for the audit log

Expiry:

    validity.py                 reads a certificate's dates with only the standard library
    renewal_advice.py           decides when to warn; `client_expiry.py` does so in a client

It may import `wire/`.
"""
