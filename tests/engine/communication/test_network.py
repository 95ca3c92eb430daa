"""What a request is answered and charged, and what a block's oracle refuses."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.cases import quadratic
from support.threads import in_ranks

from fedsim.api.requests import Gather, Mean, Mix, Request, Route, Sum
from fedsim.columns import Counts
from fedsim.engine.communication.answers import LocalNetwork
from fedsim.engine.feature_calls import FeatureCalls
from fedsim.engine.oracle import BlockOracle
from fedsim.engine.streams import Streams
from fedsim.errors import RunError, Unsupported
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix

N, DIM = 7, 4


@dataclass
class Ternary:
    """A packet: signs of the rows, each row encoded in as many bytes as its node number plus one."""

    rows: torch.Tensor
    nodes: np.ndarray

    @property
    def dense(self) -> torch.Tensor:
        return self.rows.sign()

    def lengths(self) -> np.ndarray:
        return self.nodes + 1

    def encode(self, row: int) -> bytes:
        return bytes(int(self.nodes[row]) + 1)


class Case:
    """A network over a star of seven nodes, in blocks of three rows."""

    def __init__(self, matrices: bool = True, graph: str = f"star:n={N}") -> None:
        self.topology = build(graph)
        self.layout, self.counts = Layout(self.topology), Counts()
        self.blocks = [slice(0, 3), slice(3, 6), slice(6, N)]
        self.W = mixing_matrix(self.topology) if matrices else None
        adjacency = self.W - self.W.multiply(np.eye(N)) if matrices else None
        given = {"W": self.W, "adjacency": adjacency} if matrices else {}
        self.network = LocalNetwork(self.layout, self.blocks, given, self.counts)
        self.x = torch.from_numpy(np.random.default_rng(0).standard_normal((N, DIM)))

    def ask(self, make) -> list:
        """`make(rows of x, node numbers)` gives each block's request."""
        requests: list[Request] = [make(self.x[b], self.layout.nodes[b]) for b in self.blocks]
        return self.network.answer(requests)


def test_a_packet_is_mixed_decoded_and_charged_encoded():
    """Receivers compute with the decoded rows; each neighbour of a node is charged its encoded length."""
    case = Case()
    mixed = torch.cat(case.ask(lambda x, nodes: Mix(Ternary(x, nodes))))
    order = case.layout.nodes
    expected = case.W.toarray()[np.ix_(order, order)] @ case.x.sign().numpy()
    assert np.abs(mixed.numpy() - expected).max() < 1e-15
    degrees = case.topology.degrees
    assert case.counts.bytes == int((degrees * (np.arange(N) + 1)).sum())
    assert case.counts.messages == 2 * (N - 1)


def test_a_gather_costs_what_a_mixing_does():
    """Gathering sends the same rows over the same edges as mixing them."""
    gathered, mixed = Case(), Case()
    gathered.ask(lambda x, nodes: Gather(x))
    mixed.ask(lambda x, nodes: Mix(x))
    assert gathered.counts == mixed.counts
    assert mixed.counts.bytes == 2 * (N - 1) * DIM * 8


def test_gathered_neighbours_carry_their_numbers():
    """Each row gets its neighbours' values in ascending position, with the node numbers they belong to."""
    case = Case()
    position = case.topology.position
    for block, answer in zip(case.blocks, case.ask(lambda x, nodes: Gather(x)), strict=True):
        for row, node in enumerate(case.layout.nodes[block]):
            mine = slice(answer.offsets[row], answer.offsets[row + 1])
            neighbours = answer.nodes[mine]
            assert sorted(neighbours) == sorted(case.topology.graph.neighbors(node))
            assert (np.diff(position[neighbours]) > 0).all()
            assert torch.equal(answer.values[mine], case.x[position[neighbours]])


def test_values_in_a_sum_may_be_packets():
    """A packed sum is charged encoded on the way up and dense on the way down."""
    case = Case()
    total = case.ask(lambda x, nodes: Sum(Ternary(x, nodes)))[0]
    assert torch.equal(total[0], case.x.sign().sum(0))
    assert case.counts.bytes_up == N * (N + 1) // 2
    assert case.counts.bytes_down == N * DIM * 8


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.int64])
def test_sums_keep_their_type_and_its_width(dtype):
    """A float32 sum stays float32 and costs four bytes a number; integers stay integers."""
    case = Case()
    case.x = torch.arange(N * DIM).reshape(N, DIM).to(dtype)
    total = case.ask(lambda x, nodes: Sum(x))[0]
    assert total.dtype == dtype
    assert total[0].tolist() == case.x.sum(0).tolist()
    assert case.counts.bytes == 2 * N * DIM * total.element_size()


def test_a_weighted_mean_is_divided_by_its_weights():
    """A weighted mean over some nodes divides by the sum of the weights of these nodes."""
    case = Case()
    weight = torch.linspace(1, 2, N, dtype=torch.float64)
    mask = np.arange(N) % 2 == 0
    starts = iter(case.blocks)
    got = case.ask(lambda x, nodes: Mean(x, weight=weight[next(starts)], rows=mask))[0][0]
    kept = torch.from_numpy(mask[case.layout.nodes])
    expected = (case.x * weight[:, None])[kept].sum(0) / weight[kept].sum()
    assert torch.allclose(got, expected, atol=1e-15)


def test_nodes_without_edges_cannot_mix():
    """A server topology has no matrix: mixing and gathering say so instead of failing inside."""
    case = Case(matrices=False, graph=f"server:n={N}")
    for request in (Mix, Gather):
        with pytest.raises(Unsupported, match=r"no matrix '.*' for Mix or Gather .*without edges there are Sum, Mean"):
            case.ask(lambda x, nodes, request=request: request(x))
    with pytest.raises(Unsupported, match=r"no matrix 'V' .* \(it has W, adjacency\)"):
        Case().ask(lambda x, nodes: Mix(x, "V"))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda x, nodes: Sum(x, rows=np.arange(N) < len(x)), r"Sum of \(4,\) float64 over 3 nodes \(mask"),
        (lambda x, nodes: Sum(x, weight=None if len(x) == 3 else x[:, 0]), "block 2 for Sum .* with weights"),
        (lambda x, nodes: Mix(x if len(x) == 3 else x.float()), r"block 2 for Mix\[W\] of \(4,\) float32"),
        (lambda x, nodes: Mix(x if len(x) == 3 else x[:, :2]), r"block 2 for Mix\[W\] of \(2,\)"),
        (lambda x, nodes: Mix(x) if len(x) == 3 else Gather(x), r"asks for Mix\[W\] .* for Gather"),
    ],
)
def test_whatever_blocks_disagree_on_is_named(make, words):
    """Kind, matrix, shape, type, weights and mask of a request must be the same in all blocks."""
    with pytest.raises(RunError, match=words):
        Case().ask(make)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda x, nodes: Mix(x[:1]), r"Mix got the shape \(1, 4\)\. Give it \[rows, dim\], with the 3 rows"),
        (lambda x, nodes: Mix(x[:, :, None]), r"Mix got the shape \(3, 4, 1\)\. Give it \[rows, dim\]"),
        (lambda x, nodes: Sum(x[:, 0]), r"Sum got the shape \(3,\)\. Give it \[rows, dim\]"),
        (lambda x, nodes: Gather(x[:2]), r"Gather got the shape \(2, 4\)\. .* the 3 rows of this block"),
        (lambda x, nodes: Mix(x.long()), r"Mix got torch\.int64\. Give it float64 or float32"),
        (lambda x, nodes: Mix(x.numpy()), r"Mix got ndarray\. Give it a torch tensor, a packet, or a tuple"),
        (lambda x, nodes: Mean(x, weight=x[:, :1]), r"Mean got weights of shape \(3, 1\)\. Give .*, \(3,\)"),
        (lambda x, nodes: Sum(x.long(), weight=x[:, 0]), "weights that are not integers"),
        (lambda x, nodes: Sum(x, rows=nodes < 3), r"Sum got rows of .* shape \(3,\)\. Give .*, \(7,\)"),
        (lambda x, nodes: Sum(x, rows=np.arange(N)), r"rows of type int64 and shape \(7,\)\. Give"),
        (lambda x, nodes: Mean(x, rows=np.zeros(N, bool)), r"Mean of \(4,\) .*: no node takes part"),
        (lambda x, nodes: Mean(x, weight=0 * x[:, 0]), r"Mean of \(4,\) .*: no node takes part"),
    ],
)  # fmt: skip
def test_requests_that_do_not_fit_are_refused(make, words):
    """Rows, types, weights and masks that compiled code would misread are rejected: what was given, what is needed."""
    with pytest.raises(RunError, match=words):
        Case().ask(make)


def test_means_of_integers_keep_their_digits():
    """A mean of integers is float64: 2^40 + 1 is not rounded to single precision."""
    case = Case()
    case.x = torch.full((N, DIM), 2**40 + 1)
    mean = case.ask(lambda x, nodes: Mean(x))[0]
    assert mean.dtype == torch.float64
    assert mean[0].tolist() == [2.0**40 + 1] * DIM


def _oracle(nodes) -> BlockOracle:
    return BlockOracle(quadratic(N, DIM), np.asarray(nodes), Streams(0), Counts())


def test_a_shared_point_serves_every_node():
    """A gradient at `[1, dim]` (a server's model, say) is that of each node at this point, and is charged so."""
    point, oracle = torch.ones(1, DIM).double(), _oracle([0, 3, 5])
    assert torch.equal(oracle.gradient(point), oracle.gradient(point.repeat(3, 1)))
    assert torch.equal(oracle.dual_gradient(point), oracle.dual_gradient(point.repeat(3, 1)))
    assert oracle.counts.gradients == 6


@pytest.mark.parametrize("shape", [(2, DIM), (3, DIM + 1), (4, DIM), (DIM,)])
def test_a_point_of_another_shape_is_refused(shape):
    """Points that do not fit the block are rejected before compiled code reads past their end."""
    with pytest.raises(RunError, match=r"one row for each of the block's 3 nodes, \(3, 4\), or one for all, \(1, 4\)"):
        _oracle([0, 3, 5]).gradient(torch.zeros(shape).double())


def test_blocks_must_agree_on_whether_a_message_has_parts():
    """The answer could not be the same for both."""
    case = Case()
    with pytest.raises(RunError, match="block"):
        case.ask(lambda x, nodes: Sum((x, x) if len(x) == 1 else x))


def test_copies_of_neighbours_need_all_nodes():
    """A node that misses a round would keep outdated copies."""
    case = Case()
    with pytest.raises(Unsupported, match="same neighbours in every round"):
        case.ask(lambda x, nodes: Mix(Ternary(x, nodes), copies=x, rows=np.arange(N) > 0))


def test_features_learn_the_size_of_compressed_and_of_plain_messages():
    """Their ratio is the compression factor in the results."""
    case = Case()
    sizes = []
    case.network.hooks = FeatureCalls()
    case.network.hooks.compressed = (lambda sent, plain: sizes.append((sent, plain)),)
    case.ask(lambda x, nodes: Mix(Ternary(x, nodes)))
    assert sizes == [(case.counts.bytes, 2 * (N - 1) * DIM * 8)]


def test_routes_along_edges_need_all_nodes():
    """An edge to an absent node could not carry its items."""
    case = Case()
    case.network.routes_anywhere = False
    case.network.here = np.arange(N) > 0
    with pytest.raises(Unsupported, match="Route needs a fixed graph"):
        case.ask(lambda x, nodes: Route(x, nodes, np.arange(len(x))))


def test_the_senders_of_a_mixing_have_the_weights_of_its_matrix():
    """An attack for each receiver needs them."""
    case = Case()
    case.network = LocalNetwork(case.layout, [slice(0, N)], {"row": case.W, "double": 2 * case.W}, case.counts)
    (by_rows,), (doubled,) = map(case.network.senders, (Gather(case.x), Mix(case.x, "double")))
    assert doubled.weights.tolist() == (2 * by_rows.weights).tolist()


@pytest.mark.parametrize("size", [2, 3])
def test_ranks_get_the_rows_and_the_sum_of_all_nodes(size):
    """With three ranks, each has one node, and sums it where it is. The rows of the caller stay unchanged."""
    topology = build("ring:n=3")
    x = torch.tensor([[1.0, 2.0], [10.0, 20.0], [100.0, 200.0]], dtype=torch.float64)

    def play(transport):
        layout = Layout(topology, transport=transport)
        network = LocalNetwork(layout, [slice(0, layout.rows)], {}, Counts())
        rows = x[layout.nodes]
        (total,) = network.answer([Sum(rows)])
        return total.tolist(), network.gather_rows_by_node(rows)[0].tolist()

    assert in_ranks(size, play) == [([[111.0, 222.0]], x.tolist())] * size


@pytest.mark.parametrize(("has_weights", "has_mask"), [(False, False), (True, False), (False, True), (True, True)])
def test_ranks_with_one_node_each_apply_weights_and_masks(has_weights, has_mask):
    """Only a plain sum may read the rows where they are."""
    topology = build("ring:n=3")
    x = np.array([[1.0, -2.0], [0.5, 4.0], [3.0, 8.0]])
    weights = np.array([2.0, 3.0, 0.25])
    mask = np.array([True, False, True])

    def total(transport):
        layout = Layout(topology, transport=transport)
        weight = torch.from_numpy(weights[layout.nodes]) if has_weights else None
        request = Sum(torch.from_numpy(x[layout.nodes]), weight=weight, rows=mask if has_mask else None)
        return LocalNetwork(layout, [slice(0, 1)], {}, Counts()).answer([request])[0][0].tolist()

    factors = np.where(has_weights, weights, 1) * np.where(has_mask, mask, 1)
    assert in_ranks(3, total) == [(factors @ x).tolist()] * 3
