"""Test the choice of neighbours to probe. tests/sim/outages covers what follows from their answers."""

from gale.core.floating.evidence.witnesses import PublicWitnesses
from gale.core.floating.reach import Witness

PEER, CLIENT = "10.0.0.2", "10.0.0.200"


def test_another_load_balancer_is_no_witness_although_it_is_a_gateway() -> None:
    witnesses = PublicWitnesses()
    witnesses.record(dict.fromkeys(witnesses.to_probe([PEER], [CLIENT], []), True))
    assert witnesses.answering == Witness(PEER, is_router=True)
    probed = witnesses.to_probe([PEER], [CLIENT], [], load_balancers={PEER})
    assert [witness.address for witness in probed] == [CLIENT]
    assert [witness.address for witness in witnesses.for_address("10.0.0.50")] == [CLIENT]
