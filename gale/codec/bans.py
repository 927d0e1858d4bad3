"""Encodes a shard of the banned clients for snapshots. Networks of one command share their ban."""

from gale.codec.fields import from_message, to_message
from gale.core.access.ban_table import Bans, ClientBan, Shard, with_ban
from gale.rpc.v1 import state_pb2 as pb


def encode_shard(number: int, shard: Shard) -> pb.BanShard:
    networks: dict[ClientBan, list[str]] = {}
    for banned in sorted(shard.bans):
        for ban in shard.bans[banned]:
            networks.setdefault(ban, []).append(banned)
    bans = [to_message(ban, pb.ClientBan, networks=each) for ban, each in networks.items()]
    return pb.BanShard(number=number, bans=bans)


def decode_shard(message: pb.BanShard) -> Shard:
    bans: dict[str, Bans] = {}
    for each in message.bans:
        ban = from_message(ClientBan, each)
        alone = (ban,)
        bans |= {banned: with_ban(bans[banned], ban) if banned in bans else alone for banned in each.networks}
    return Shard(bans)
