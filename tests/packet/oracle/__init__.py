"""Model the packet path in Python, as the oracle against which tests check the BPF programs.

The oracle shares no code and no constants with bpf/, and takes its numbers from the RFCs, so a mistake is unlikely to
be in both. A `World` (world.py) describes a load balancer's configuration. The `Model` (model.py) receives each frame
together with what the real program made of it, and reports any difference from what should have happened. It parses
frames with parse.py, builds the expected ones with build.py, and tracks state in flows.py, pinned.py, retries.py and
floating.py.

The `SplicingModel` (splicing.py) adds the connections whose handshake gale answers itself. It makes cookies with
cookies.py, reassembles first bytes with stream.py, reads server names with client_hello.py, and builds gale's own
segments with connection.py and segments.py.
"""

from tests.packet.oracle.checksum import ones_complement_sum
from tests.packet.oracle.model import Model
from tests.packet.oracle.slots import slot
from tests.packet.oracle.world import Hop, Listener, Node, World, packed

__all__ = ["Hop", "Listener", "Model", "Node", "World", "ones_complement_sum", "packed", "slot"]
