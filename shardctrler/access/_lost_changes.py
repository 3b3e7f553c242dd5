"""The warnings of the commands that continue with a copy of the accounts which may be outdated."""

RECOVERY_WARNING = (
    "! changes of access that no surviving replica has are lost, so removed users, old tokens and revoked "
    "certificates may work again. Once the cluster serves, check `shardkv admin user list` and "
    "`shardkv admin revoke --list`, and repeat your latest changes of users, tokens, roles, prefixes, quotas "
    "and revocations, and any `admin access enable` or `renew-secret`"
)
