"""Encodes a shard of the banned clients for snapshots. Networks of one command share their ban."""

from gale.codec.fields import from_message, to_message
from gale.core.access.ban_table import ClientBan, Shard
from gale.rpc.v1 import state_pb2 as pb


def shard_to(number: int, shard: Shard) -> pb.BanShard:
    networks: dict[ClientBan, list[str]] = {}
    for banned in sorted(shard.bans):
        networks.setdefault(shard.bans[banned], []).append(banned)
    bans = [to_message(ban, pb.ClientBan, networks=each) for ban, each in networks.items()]
    return pb.BanShard(number=number, bans=bans)


def shard_from(message: pb.BanShard) -> Shard:
    bans: dict[str, ClientBan] = {}
    for each in message.bans:
        bans |= dict.fromkeys(each.networks, from_message(ClientBan, each))
    return Shard(bans)
