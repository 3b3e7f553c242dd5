"""The tests of the protocols between processes: frames, streams, authentication, TLS and their utilities.

Formats have property tests and fuzz tests. Connections run in memory or on real sockets, and a few tests start
processes. Begin with `test_frames.py` for the formats, and with `test_proofs.py` for the streams.

    streams.py          both ends of a stream, and a wire between them that a test can tamper with
    raw_records.py      the raw bytes of a stream, intact or corrupt
    cable.py            a connection in virtual time that can lose all bytes without notice
    acceptor_scene.py   a listener with few connection slots, and the callers that fill them
    certificates.py     certificates and revocation lists
    own_ca.py           certificates of any shape, as a CA other than `shardkv certs` may issue them
"""
