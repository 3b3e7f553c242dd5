"""The tests of what the HTTP proxy and the Redis proxy share: logins, readiness and TLS."""
