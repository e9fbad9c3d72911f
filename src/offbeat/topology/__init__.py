"""Communication topologies: the edges and mixing weights of each round.

A topology is plain data that can be built, compared and printed without a runtime. Methods query it
through `neighbors`; `offbeat.topology.mixing` converts it to mixing matrices.

Start with `base.py`.
"""

from __future__ import annotations

from .base import Topology as Topology
from .exponential import Exponential as Exponential
from .exponential import OnePeerExponential as OnePeerExponential
from .generated import RandomRegular as RandomRegular
from .generated import SmallWorld as SmallWorld
from .listed import EdgeList as EdgeList
from .listed import Graph as Graph
from .listed import WeightedGraph as WeightedGraph
from .listed import node_order as node_order
from .listed import require_column_stochastic as require_column_stochastic
from .matching import BipartiteMatching as BipartiteMatching
from .matching import RandomMatching as RandomMatching
from .neighborhood import Neighbors as Neighbors
from .neighborhood import neighbors as neighbors
from .regular import Complete as Complete
from .regular import DirectedRing as DirectedRing
from .regular import Hypercube as Hypercube
from .regular import Line as Line
from .regular import Ring as Ring
from .regular import Star as Star
from .regular import Torus as Torus
from .regular import Tree as Tree
from .regular import TwoCliques as TwoCliques
from .time_varying import TimeVarying as TimeVarying
from .weights import MetropolisHastings as MetropolisHastings
from .weights import SelfWeight as SelfWeight

TOPOLOGIES: dict[str, type[Topology]] = {
    topology.__name__: topology
    for topology in (
        Ring,
        DirectedRing,
        Line,
        Star,
        Tree,
        Torus,
        Hypercube,
        Exponential,
        OnePeerExponential,
        Complete,
        TwoCliques,
        SmallWorld,
        RandomRegular,
        BipartiteMatching,
        RandomMatching,
        TimeVarying,
        Graph,
        WeightedGraph,
        EdgeList,
        MetropolisHastings,
        SelfWeight,
    )
}
