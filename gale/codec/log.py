"""Bundles the encoders and decoders that gale.raft needs, which may not import this package itself."""

from functools import partial

from gale.codec.backup import pack_backup, unpack_backup
from gale.codec.commands import decode as decode_command
from gale.codec.commands import encode as encode_command
from gale.codec.raft_messages import decode, decode_hello, encode, encode_hello
from gale.codec.snapshot import SnapshotReader, encode_snapshot


class LogCodec:
    """LogCodec implements the protocol gale.raft.replica.ReplicaCodec."""

    encode_hello = staticmethod(encode_hello)
    decode_hello = staticmethod(decode_hello)
    encode = staticmethod(encode)
    decode = staticmethod(decode)
    encode_command = staticmethod(encode_command)
    decode_command = staticmethod(decode_command)
    encode_snapshot = staticmethod(encode_snapshot)
    snapshot_reader = SnapshotReader
    pack_backup = staticmethod(pack_backup)
    unpack_backup = staticmethod(partial(unpack_backup, committed=True))
