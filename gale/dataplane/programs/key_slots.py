"""Writes the keys with which the packet path signs SYN cookies and flow messages (gale/core/cluster/signing_keys.py).

The map `globals` has two slots, and says which of them signs. A slot holds masks for the keys that the programs were
loaded with, so an empty slot stands for the cluster's secret.
"""

from collections.abc import Mapping
from hashlib import blake2s

from gale.core.cluster.signing_keys import SigningKeys
from gale.linux.bpf.bpf_map import BpfMap

_SLOT_BYTES = 32  # This is the size of struct key_slot in bpf/maps.h.


def write_keys(maps: Mapping[str, BpfMap], keys: SigningKeys) -> None:
    """Put these keys in force. The slot that signs is never written, so no packet is signed with half a key."""
    memory, signing = maps["globals"].field("key_slots"), maps["globals"].field("signing_slot").cast("Q")
    slots = memory[:_SLOT_BYTES], memory[_SLOT_BYTES:]
    if slots[signing[0]] != _masks(keys.current):
        slots[1 - signing[0]][:] = _masks(keys.current)
        signing[0] ^= 1
    slots[1 - signing[0]][:] = _masks(keys.other)


def _masks(key: bytes) -> bytes:
    return blake2s(key, person=b"signing").digest() if key else bytes(_SLOT_BYTES)
