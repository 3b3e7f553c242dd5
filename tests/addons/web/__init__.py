"""The tests of the web page: its server, and what a browser shows."""
