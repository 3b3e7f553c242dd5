"""The base class of the errors that a command reports under a `kind`.

Scripts read the kind in JSON output, so it is declared, and stays when its class is renamed:

    class Damaged(BackupError, kind="Damaged"): ...

Each kind is a row of the table in `docs/reference/error_kinds.py`.
"""


class ErrorWithKind(Exception):
    """A subclass that declares no kind has that of its parent."""

    kind: str

    def __init_subclass__(cls, kind: str = "", **options: object) -> None:
        super().__init_subclass__(**options)
        if kind:
            cls.kind = kind
