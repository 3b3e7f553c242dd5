"""Stands for `shardkv` in shell scripts: it lets a nursery run the command with the streams of this process,
passes signals on to it, and exits with its status.

Its arguments are the nursery's address in hexadecimal, the longest command line that it takes, and the
command's own. It avoids `subprocess`, `socket` and `json`, whose imports take as long as a short command.
"""

import _signal
import _socket
import marshal
import os
import resource
import sys

COMMAND = [sys.executable, "-P", "-m", "shardkv"]
STREAMS = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE)
PID_FILE = os.environ.pop("NURSERY_PID_FILE", "")  # With this, the command is a service that outlives us.


def request_for(arguments: list[str]) -> bytes:
    umask = os.umask(0)
    return marshal.dumps(
        {
            "arguments": arguments,
            "network": "",
            "directory": os.getcwd(),
            "environment": dict(os.environ),
            "is_leader": bool(PID_FILE),
            "ends_with_caller": not PID_FILE,  # SIGKILL cannot be passed on.
            "descriptors": [],
            "umask": umask,
            "limits": [(limit, resource.getrlimit(limit)) for limit in LIMITS],
        }
    )


def pass_on_signals(pid: int) -> None:
    def pass_on(number: int, _: object) -> None:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            pass

    for number in (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP):
        _signal.signal(number, pass_on)


def main(address: str, max_bytes: str, *words: str) -> int:
    arguments = [*COMMAND, *words]
    is_too_long = sum(len(os.fsencode(argument)) + 1 for argument in arguments) >= int(max_bytes)
    line = _socket.socket(_socket.AF_UNIX)
    if is_too_long or line.connect_ex(bytes.fromhex(address)):
        assert not PID_FILE, "a service needs the nursery"
        os.execv(sys.executable, arguments)
    request = request_for(arguments)
    line.sendmsg([len(request).to_bytes(4)], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, STREAMS)])
    line.sendall(request)
    pid = int.from_bytes(line.recv(4, _socket.MSG_WAITALL))
    assert pid, "the nursery has ended"
    if PID_FILE:
        with open(PID_FILE, "w") as file:
            print(pid, file=file)
        return 0
    pass_on_signals(pid)
    reply = line.recv(4, _socket.MSG_WAITALL)
    line.close()
    status = int.from_bytes(reply, signed=True) if reply else -_signal.SIGKILL
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
