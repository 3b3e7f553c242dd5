"""Access control at one process: authorization, the local copy of the users, quotas and the audit log.

Begin with `authorizer.py`, to which the RPC layer passes each call of an authenticated caller. The authorizer
looks up the call's permission in `wire/calls.py`, and uses these files to allow, restrict or deny it:

    accounts.py         this replica's copy of the users and the revoked certificates
    peer_users.py       fetches that copy from a peer that has a newer one
    callers.py          finds the caller's user among them
    payloads.py         reads what the checks need from the call's payload
    unary.py            describes a gRPC call in the terms of frames, so that the same rules apply
    prefix_checks.py    denies a call that reaches beyond the user's key prefixes
    lockout.py          denies enabling access control if no admin could log in
    nodes.py            limits a process of the cluster to what its own group needs
    forwarding.py       checks a call that another process relays through this one
    quotas.py           charges the call to the quotas of its user and its prefixes

These files report the outcome:

    login_advice.py     explains to a caller what its login lacks
    throttling.py       remembers whom the quotas have throttled, for the status
    audit.py            writes the audit log
    request_logins.py   records a login only once, although gRPC clients and browsers repeat it
    repetitions.py      summarizes logins that keep repeating

The controllers store the users and the quotas (`shardctrler/access/`).

It may import `raft/`, `shardctrler/` and `wire/`.
"""
