"""Generates the protobuf code from the .proto files. With --check, reports whether the committed code is
stale.
"""

import argparse
import filecmp
import re
import shutil
import sys
import tempfile
from pathlib import Path

from scripts.protoc import run_protoc

# For each package, the file with its public service. The package's internal file, which is named after the
# package, imports it.
PUBLIC = {"shardctrler": "controller", "shardkv": "kv"}


def generate(root: Path, target: Path) -> list[Path]:
    """Write the generated files of each package below `target`, and return their paths relative to it."""
    for proto in sorted((root / "proto").glob("*/*.proto")):
        arguments = [f"-I{root / 'proto'}", f"--python_out={target}", f"--pyi_out={target}"]
        if proto.stem == PUBLIC.get(proto.parent.name):
            arguments.append(f"--grpc_python_out={target}")
            shutil.copyfile(proto, target / proto.parent.name / proto.name)  # The wheel ships this copy.
        run_protoc(*arguments, str(proto))
    made = sorted(path for path in target.glob("*/*_pb2*.py*") if path.suffix != ".pyc")
    for path in made:  # protoc imports by folder name, but our packages are imported below `shardkv`.
        path.write_text(re.sub(r"(?m)^from shardctrler\b", "from shardkv.shardctrler", path.read_text()))
    copies = [Path(package, f"{name}.proto") for package, name in PUBLIC.items()]
    return [path.relative_to(target) for path in made] + copies


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path)
    parser.add_argument("--check", action="store_true")
    options = parser.parse_args()
    if not options.check:
        generate(options.root, options.root)
        return
    with tempfile.TemporaryDirectory() as scratch:
        for package in (options.root / "proto").iterdir():
            (Path(scratch) / package.name).mkdir()
        stale = [
            path
            for path in generate(options.root, Path(scratch))
            if not (options.root / path).exists()
            or not filecmp.cmp(options.root / path, Path(scratch) / path, shallow=False)
        ]
    if stale:
        sys.exit(f"stale generated code: {', '.join(map(str, stale))}; run `make proto`")


if __name__ == "__main__":
    main()
