"""Reads the options that RocksDB really uses from its file LOG."""

import re

from shardkv.storage.rocks import RocksEngine


def options_in_use(engine: RocksEngine) -> dict[str, str]:
    """Close the engine, and return the options with which it was opened, without memory addresses."""
    engine.close()
    text = (engine._path / "LOG").read_text()
    text = text[text.index("Options.error_if_exists") : text.index("Options.blob_file_starting_level")]
    found = dict(re.findall(r"(?m)(?:Options\.|^ +)([\w.\[\]]+) ?: (.*)$", text))
    del found["create_if_missing"]
    return {name: re.sub(r"0x[0-9a-f]+", "", value) for name, value in found.items()}
