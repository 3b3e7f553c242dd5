"""The driver for asyncio programs, which the API in `client/clerk.py` builds on. The stubs are former paths."""
