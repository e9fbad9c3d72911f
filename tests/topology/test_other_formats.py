"""Graph files that are not edge lists are refused with a way to load them."""

import networkx as nx
import numpy as np
import pytest

from offbeat.topology import EdgeList, WeightedGraph


def write_matrix(graph, path):
    np.savetxt(path, nx.to_numpy_array(graph), fmt="%d", delimiter=",")


@pytest.mark.parametrize("write", [nx.write_gml, write_matrix])
def test_edge_list_names_from_networkx(write, tmp_path):
    write(nx.cycle_graph(5), path := str(tmp_path / "graph"))
    with pytest.raises(ValueError, match=r"Graph\.from_networkx"):
        EdgeList(path=path)


def test_weighted_graph_asks_for_a_matrix():
    with pytest.raises(ValueError, match="needs a matrix; load the file first"):
        WeightedGraph(weights="weights.csv")
