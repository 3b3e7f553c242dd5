"""The tests of the HTTP proxy with other people's programs: Chromium, nginx, Connect and schemathesis."""
