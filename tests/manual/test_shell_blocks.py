"""The shell blocks of every page run as printed and in order (`tests/check/shell_blocks.py`).

A page that does not begin with `shardkv up` runs in the directory of a new local cluster.
"""

import re
import shutil
from pathlib import Path

import pytest

from tests.check.shell_blocks import Block, missing_lines, open_shell, shell_blocks
from tests.check.sources import ROOT

PAGES = sorted(str(path.relative_to(ROOT)) for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
THREE_MACHINES = "tests/cluster/test_three_machines.py runs it in network namespaces."
GUIDE = "tests/ops/node/test_guide.py runs it in network namespaces."
# The blocks that do not run here: a pattern for the page, one for the block's heading or text, and the reason.
NOT_RUN = [
    ("README.md", "", "tests/ops/cli/test_tour.py runs the tour."),
    ("docs/tutorial.md", "", "tests/manual/test_tutorial.py runs it, together with its Python blocks."),
    ("docs/groups.md", "", "tests/manual/test_groups.py runs it, and compares the numbers in its output too."),
    (
        "docs/operations/by-hand.md",
        r"^\d\. |^A disk is lost|^A majority is lost|^All controllers lost",
        THREE_MACHINES,
    ),
    ("docs/operations/containers.md", "", "`make containers` and tests/containers/test_compose.py run it."),
    (
        "docs/operations/deploy.md",
        "^Run proxies",
        "It installs services. tests/manual/test_deploy.py checks their files.",
    ),
    ("docs/operations/deploy.md", "^(?!One machine|Run proxies)", GUIDE),
    ("docs/addons/backups.md", "^Schedule backups|^Restore drill", GUIDE),
    (
        "docs/operations/disaster-recovery.md",
        "^All controllers lost|^Rebuild the map|^The whole cluster is lost",
        GUIDE,
    ),
    ("docs/operations/failures.md", "^A disk is lost", "tests/ops/node/test_failures.py runs it."),
    ("docs/operations/disaster-recovery.md", "^Recover nodes", "tests/ops/node/test_lost_majority.py runs it."),
    (
        "docs/operations/disaster-recovery.md",
        "^Recover a local cluster",
        "tests/manual/test_recovery.py runs it.",
    ),
    (
        "docs/operations/failures.md",
        "^All addresses have changed",
        "tests/ops/node/test_renumbering.py runs it.",
    ),
    (
        "docs/operations/failures.md",
        "^The name server|^Shut everything down",
        "tests/ops/node/test_renewal.py runs it.",
    ),
    ("docs/operations/failures.md", "^Corrupt files", "tests/cluster/test_corruption.py runs it."),
    ("docs/operations/security.md", "^Renew", GUIDE),
    ("docs/operations/security.md", "^Automate the renewal", "tests/ops/node/test_renewal_timer.py runs it."),
    (
        "docs/operations/security.md",
        "^Your own CA",
        "tests/ops/cli/access/test_own_ca.py runs it, and starts a cluster with its files.",
    ),
    ("docs/operations/upgrading.md", "^How to upgrade", GUIDE),
    (
        "docs/addons/tracing.md",
        "opentelemetry-instrument",
        "tests/addons/otel/test_real_cluster.py uses that launcher.",
    ),
    ("docs/guide/install.md", "", "It installs packages."),
    (".*", r"(?m)^make ", "The make targets install packages, and run this test suite or benchmarks."),
    (
        "docs/guide/grpc.md",
        "grpcurl|npm |pip |protoc",
        "It needs tools that are not dependencies of the tests.",
    ),
    ("docs/addons/benchmarking.md", "", "tests/manual/test_benchmarking.py runs it with short loads."),
]


def adapted_drill() -> str:
    """The restore drill, with the replacements that the manual asks for to export an earlier time."""
    (drill,) = (
        block.text for block in shell_blocks("docs/addons/backups.md") if block.heading == "Restore drill"
    )
    page = " ".join((ROOT / "docs/operations/disaster-recovery.md").read_text().split())
    for old, new in re.findall(r"[Rr]eplace `([^`]+)` with `([^`]+)`", page):
        drill = drill.replace(old, new)
    return drill.replace("/var/lib/shardkv-backups", '"$PWD/backups"')


# The situations that a page describes in words. Each runs before the first block under its heading.
SITUATIONS = {
    ("docs/operations/disaster-recovery.md", "A group lost all of its disks"): """
        shardkv put A stale && shardkv put orders/1 stale && shardkv put orders/2 kept
        shardkv backup key backup.key && shardkv backup create ./backups --key-file backup.key
        shardkv put A lost && before=$(date -u +%FT%T.%NZ)
        shardkv backup archive ./backups --key-file backup.key --once
        kill -9 $(jq '.processes[] | select(.gid == 1) | .pid' data/cluster.json)
    """,
    ("docs/operations/disaster-recovery.md", "Restore the time before an incident"): """
        shardkv backup create ./backups --key-file backup.key
    """,
    ("docs/operations/disaster-recovery.md", "Keys were deleted by mistake"): f"""
        {adapted_drill()}
        shardkv backup create ./backups --key-file backup.key && shardkv put orders/1 deleted
        before=$(date -u +%FT%T.%NZ) && shardkv delete orders/1
        shardkv backup archive ./backups --key-file backup.key --once
    """,
    (
        "docs/operations/security.md",
        "Users",
    ): "shardkv admin user add root --role admin && shardkv admin access enable",
}
# What must hold after all blocks of a page, and after the steps that it then describes in words.
OUTCOMES = {
    "docs/operations/disaster-recovery.md": """
        shardkv backup put-back ./backups --key-file backup.key --prefix orders/ --at "$before"
        [ "$(shardkv get A) $(shardkv get orders/1)" = "lost deleted" ]
        [ "$(jq -j .value earlier.jsonl)" = loststalekept ]
    """
}


def matches(pattern: str, block: Block) -> bool:
    return bool(re.search(pattern, f"{block.heading}\n{block.text}"))


def runnable_blocks(page: str) -> list[Block]:
    patterns = [pattern for name, pattern, _ in NOT_RUN if re.fullmatch(name, page)]
    return [block for block in shell_blocks(page) if not any(matches(each, block) for each in patterns)]


@pytest.mark.processes
@pytest.mark.parametrize("page", [page for page in PAGES if runnable_blocks(page)])
def test_the_blocks_of_a_page_run_as_printed(page: str, tmp_path: Path) -> None:
    blocks = runnable_blocks(page)
    situations = {heading: script for (name, heading), script in SITUATIONS.items() if name == page}
    text = "".join([*(block.text for block in blocks), *situations.values()])
    for tool in ("jq", "openssl"):
        if f"{tool} " in text and not shutil.which(tool):
            pytest.skip(f"{tool} is not installed")
    with open_shell(tmp_path) as shell:
        if "shardkv up" not in blocks[0].text:
            # A small cluster starts faster, and is enough unless the page names a replica of a group.
            is_small = not re.search(r":740[1-9]", text)
            shell.type("shardkv up --detach" + (" --replicas 1 --controllers 1" if is_small else ""))
        for block in blocks:
            if block.heading in situations:
                shell.type(situations.pop(block.heading))
            store = str(tmp_path / "work/backups")
            shell.run(Block(block.heading, block.text.replace("/var/lib/shardkv-backups", store)))
        assert not situations, "these headings have no block"
        shell.type(OUTCOMES.get(page, "true"))


def test_outputs_may_differ_only_in_numbers_and_at_an_ellipsis() -> None:
    assert not missing_lines(["took 5.4 ms", "group 1 … left"], "took 12 ms\ngroup 3 has now left\n")
    assert missing_lines(["right", "group 1"], "wrong\ngroup 1 has left\n") == ["right", "group 1"]


@pytest.mark.processes
@pytest.mark.parametrize(
    "text",
    ["false\ntrue\n", "false | cat\n", "false && true\n", "$ echo a\nb\n", "$ echo shardkv: no\nshardkv: no\n"],
)
def test_a_wrong_block_fails(text: str, tmp_path: Path) -> None:
    with open_shell(tmp_path) as shell, pytest.raises(AssertionError):
        shell.run(Block("", text))
