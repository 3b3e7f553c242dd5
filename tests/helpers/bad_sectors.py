"""Files with sectors that the disk cannot read: real ones, on a loop device with a truncated backing file."""

import os
import shutil
import subprocess
from pathlib import Path

BLOCK = 4096

can_be_made = os.geteuid() == 0 and Path("/dev/loop-control").exists() and bool(shutil.which("mkfs.ext4"))


class BadSectors:
    """Moves files to disks of their own, which then lose a part. `close` unmounts them."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._mounted: list[Path] = []
        # For each file: its disk image, and its offset and length there.
        self._images: dict[Path, tuple[Path, int, int]] = {}

    def move(self, path: Path) -> None:
        """Move the file to a disk of its own, and leave a link in its place."""
        data = path.read_bytes()
        mount = self._directory / f"bad-{len(self._images)}"
        image = mount.with_suffix(".image")
        mount.mkdir(parents=True)
        with image.open("wb") as file:
            file.truncate(2 * len(data) + (4 << 20))
        # Without a journal, the file is the last thing on the device.
        quiet = ("mkfs.ext4", "-q", "-b", str(BLOCK), "-O", "^has_journal", "-m", "0")
        subprocess.run([*quiet, str(image)], check=True)
        self._mount(image, mount)
        (mount / path.name).write_bytes(data)
        # Unmounting writes nothing back if another test's new mount namespace has a copy of the mount.
        subprocess.run(["sync", "--file-system", str(mount)], check=True)
        self._unmount(mount)
        contents = image.read_bytes()
        begin = contents.find(data[:BLOCK])
        assert begin > 0 and contents[begin : begin + len(data)] == data, "the file is not in one piece"
        self._mount(image, mount)  # Mounting again leaves nothing of the file in the page cache.
        path.unlink()
        path.symlink_to(mount / path.name)
        self._images[path] = image, begin, len(data)

    def make_unreadable(self, path: Path, fraction: float = 0.5) -> int:
        """Make the file unreadable from this fraction of its length on. Returns the offset."""
        image, begin, size = self._images[path]
        offset = int(size * fraction) // BLOCK * BLOCK
        os.truncate(image, begin + offset)
        return offset

    def lose(self, path: Path, fraction: float = 0.5) -> int:
        """Move the file to a disk of its own, and make its end unreadable."""
        self.move(path)
        return self.make_unreadable(path, fraction)

    def _mount(self, image: Path, mount: Path) -> None:
        subprocess.run(["mount", "-o", "loop", str(image), str(mount)], check=True)
        self._mounted.append(mount)

    def _unmount(self, mount: Path) -> None:
        subprocess.run(["umount", "-l", str(mount)], check=True)
        self._mounted.remove(mount)

    def close(self) -> None:
        for mount in list(self._mounted):
            self._unmount(mount)
