"""A minimal Redis client that shows replies as they were sent, without the conversions of redis-py."""

import socket


def encode_commands(commands):
    encoded = [[word if isinstance(word, bytes) else str(word).encode() for word in each] for each in commands]
    return b"".join(
        b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        for words in encoded
    )


def read_reply(file):
    """An int, bytes, None or a list. Any other reply is its line as a str, such as `+OK`, `-ERR …` or `*-1`."""
    line = file.readline()
    if not line:
        raise EOFError
    kind, rest = line[:1], line[1:-2]
    if kind == b":":
        return int(rest)
    if kind == b"$":
        return None if rest == b"-1" else file.read(int(rest) + 2)[:-2]
    if kind == b"*" and rest != b"-1":
        return [read_reply(file) for _ in range(int(rest))]
    return line[:-2].decode(errors="replace")


class RawClient:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), 120)
        self.file = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.file.close()
        self.socket.close()

    def send(self, commands):
        self.socket.sendall(encode_commands(commands))

    def read(self):
        return read_reply(self.file)

    def pipeline(self, commands):
        self.send(commands)
        return [self.read() for _ in commands]

    def __call__(self, *command):
        return self.pipeline([command])[0]
