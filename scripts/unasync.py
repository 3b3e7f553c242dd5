"""Generates the blocking client from the async one by removing `async` and `await`, as httpcore's unasync does.

    python -m scripts.unasync            # Writes the files.
    python -m scripts.unasync --check    # Lists the stale ones, as `make lint` does.

The one real difference, how a call reaches the clerk's core, is in `client/_async/driver.py` and
`client/_sync/driver.py`. For `ShardAdmin`, it is in `shardkv_ops/admin/api/drivers.py`.
"""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CLIENT_API = (
    "clerk",
    "single_keys",
    "keys",
    "namespaces",
    "queues",
    "snapshots",
    "transactions",
    "undo",
    "fenced_reads",
)
MADE = {
    **{f"client/_async/{name}.py": f"client/_sync/{name}.py" for name in CLIENT_API},
    "shardkv_ops/admin/api/async_admin.py": "shardkv_ops/admin/api/blocking_admin.py",
}


WORDS = (
    (r"for asyncio programs", "for blocking programs"),
    (r"Any number of tasks may share a clerk\.", "Any number of threads may share a clerk."),
    (r"The client of a shardkv cluster\. It", "The blocking client of a shardkv cluster. It"),
    (r"It binds to each event loop that uses it\.", "Any number of threads may share it."),
    (r"each call of the async function", "each call of the function"),
    (r"Reads are awaited; `tx\[key\] = value` writes", "`tx[key]` reads, `tx[key] = value` writes"),
    (r"from shardkv\.client\._async\.opening import Opening", "from operator import call"),
    (r"\bOpening\[(Async\w+(?:\[[\w, ]+\])?)\]", r"\1"),
    (r"\bOpening\(", "call("),
    (r" +@writes_when_called.*\n", ""),
    (r" The call adds the write even if its result is\s+never awaited\. .*", ""),
    (r"\b_async\b", "_sync"),
    (r"import asyncio\n", "import threading\nimport time\n"),
    (r"asyncio\.sleep", "time.sleep"),
    (r"asyncio\.Lock", "threading.Lock"),
    (r"is_async=True", "is_async=False"),
    (r"asynccontextmanager", "contextmanager"),
    (r"\basync |\bawait ", ""),
    (r"__a(enter|exit)__", r"__\1__"),
    (r"\bAwaitable\[(\w+)\]", r"\1"),
    (r"\bAwaitable, ", ""),
    (r"\bAsync(?=[A-Z])", ""),
)


def as_blocking(text: str) -> str:
    for word, other in WORDS:
        text = re.sub(word, other, text)
    return text


def made_from(source: str) -> str:
    text = as_blocking((ROOT / source).read_text())
    notice = f"\nGENERATED from `{source}` by `scripts/unasync.py`: edit that file, not this one.\n"
    text = text.replace('"""\n\n', f'{notice}"""\n\n', 1)  # The first match ends the module's docstring.
    for command in (
        ["check", "--fix", "--select=I,F401,UP028,C416", "--unsafe-fixes", "--quiet"],
        ["format", "--quiet"],
    ):
        ruff = [sys.executable, "-m", "ruff", *command, f"--stdin-filename={MADE[source]}", "-"]
        text = subprocess.run(ruff, cwd=ROOT, input=text, capture_output=True, text=True, check=True).stdout
    return text


def stale() -> list[str]:
    """Return the blocking files that differ from what the async ones generate."""
    return [made for source, made in MADE.items() if (ROOT / made).read_text() != made_from(source)]


if __name__ == "__main__":
    if sys.argv[1:] == ["--check"]:
        if found := stale():
            sys.exit(f"stale: {', '.join(found)}: run `python -m scripts.unasync`")
    else:
        for source, made in MADE.items():
            (ROOT / made).write_text(made_from(source))
