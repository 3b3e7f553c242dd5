"""Spares tests of real processes the minute after which `status` names a command that loses data."""

import os
from pathlib import Path


def advise_at_once(monkeypatch):
    """This applies to the processes that the test starts afterwards."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("instant_start")), prepend=os.pathsep)
