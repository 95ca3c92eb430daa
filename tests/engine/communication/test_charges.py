"""The answers of a network and their costs on each rank, compared with dense matrices and plain counting."""

from contextlib import nullcontext
from dataclasses import dataclass
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from support.threads import in_ranks

from fedsim.api.requests import Collect, Gather, Mean, Mix, Serve, Sum
from fedsim.columns import Counts
from fedsim.engine.cohort import Cohort
from fedsim.engine.communication import answers
from fedsim.engine.communication.answers import LONG_PART, LocalNetwork
from fedsim.engine.feature_calls import FeatureCalls
from fedsim.errors import RunError
from fedsim.parallel.layout import Layout
from fedsim.topology.build import build
from fedsim.topology.mixing import mixing_matrix

N = 5
ROW_BYTES = 3 * 8
X = torch.from_numpy(np.random.default_rng(0).standard_normal((N, 3)))
STAR = build(f"star:n={N}")
W = mixing_matrix(STAR)
W_BY_NODE = W.toarray()


@dataclass
class Padded:
    """A packet without compression, in which the row of node i has i further bytes."""

    dense: torch.Tensor
    nodes: np.ndarray

    def lengths(self):
        return ROW_BYTES + self.nodes

    def encode(self, row):
        return self.dense[row].numpy().tobytes() + bytes(int(self.nodes[row]))

    def decode(self, body):
        return np.frombuffer(body[:ROW_BYTES]).copy()


class Rank:
    """The network of one rank of a star. If `is_split`, the first row is a separate block."""

    def __init__(self, transport=None, is_split=False):
        self.layout = Layout(STAR, transport=transport)
        self.counts = Counts()
        rows = self.layout.rows
        blocks = [slice(0, 1), slice(1, rows)] if is_split else [slice(0, rows)]
        self.network = LocalNetwork(self.layout, blocks, {"W": W, "row": W}, self.counts)
        self.network.hooks = FeatureCalls()

    def ask(self, request_of):
        """Return the answer of each block to `request_of(its rows of X, its nodes)`."""
        nodes_by_block = [self.network.nodes[block] for block in self.network.blocks]
        return self.network.answer([request_of(X[nodes], nodes) for nodes in nodes_by_block])


def mask_of(*nodes):
    return np.isin(np.arange(N), nodes)


def server_costs(n_up, n_down, bytes_up, bytes_down, exchanges=2):
    return Counts(
        communications=n_up + n_down,
        messages=n_up + n_down,
        bytes=bytes_up + bytes_down,
        bytes_up=bytes_up,
        bytes_down=bytes_down,
        exchanges=exchanges,
    )


MIXINGS = {
    "rows": lambda x, nodes: Mix(x),
    "packets": lambda x, nodes: Mix(Padded(x, nodes)),
    "copies": lambda x, nodes: Mix(Padded(0.5 * x, nodes), copies=x),
}


@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("kind", MIXINGS)
def test_each_block_of_two_ranks_gets_its_rows_of_the_matrix_product(kind, is_split):
    """Rows of the other rank enter the mixing as rows, as packets and as copies. Only rank 0 counts the edges."""

    def mix(transport):
        rank = Rank(transport, is_split)
        for block, mixed in zip(rank.network.blocks, rank.ask(MIXINGS[kind]), strict=True):
            np.testing.assert_allclose(mixed, W_BY_NODE[rank.layout.nodes[block]] @ X.numpy())
        return rank.counts.communications, rank.counts.exchanges

    assert in_ranks(2, mix) == [(N - 1, 1), (0, 0)]


def test_gathered_values_come_from_both_ranks():
    """Each value is the row of the node that is named as its sender."""

    def gather(transport):
        (gathered,) = Rank(transport).ask(lambda x, nodes: Gather(x))
        assert torch.equal(gathered.values, X[gathered.nodes])
        return len(gathered.nodes)

    assert sum(in_ranks(2, gather)) == 2 * (N - 1)


def test_a_mixing_without_copies_allows_a_mask():
    """Only the edge between the two participating nodes has messages."""
    rank = Rank()
    rank.ask(lambda x, nodes: Mix(x, rows=mask_of(0, 3)))
    assert rank.counts == Counts(communications=1, messages=2, bytes=2 * ROW_BYTES, exchanges=1)


def test_features_get_the_size_of_each_message_along_an_edge():
    """Packets have the size of their sender's row. Plain rows have a single size for all messages."""
    rank = Rank()
    listener = Mock()
    rank.network.hooks.exchanged = (listener,)
    rank.ask(MIXINGS["packets"])
    (senders, _), sizes = listener.call_args.args
    assert sizes.tolist() == (ROW_BYTES + senders).tolist()
    rank.ask(MIXINGS["rows"])
    assert listener.call_args.args[1].tolist() == [ROW_BYTES]


def test_ranks_notice_different_requests_of_equal_size():
    """The messages of a mixing and of a gathering are equally long, so only their description differs."""

    def disagree(transport):
        with pytest.raises(RunError, match="ranks disagree on the next request"):
            Rank(transport).ask(lambda x, nodes: Gather(x) if transport.rank else Mix(x))

    in_ranks(2, disagree)


def test_blocks_that_disagree_on_parts_are_stopped_before_any_feature():
    """Features rely on requests of one form."""
    rank = Rank(is_split=True)
    rank.network.hooks.answer = Mock()
    with pytest.raises(RunError, match="blocks disagree"):
        rank.ask(lambda x, nodes: Sum(x if len(x) == 1 else (x, x)))
    rank.network.hooks.answer.assert_not_called()


@pytest.mark.parametrize("mask", [None, mask_of(0, 1, 2, 4)], ids=["all", "mask"])
def test_a_node_of_weight_zero_sends_nothing_but_gets_the_mean(mask):
    """Its NaN does not reach the result. A node outside the mask neither sends nor receives."""
    weights = torch.tensor([2.0, 0.0, 0.5, 3.0, 4.0], dtype=torch.float64)
    values = X.clone()
    values[1] = torch.nan
    senders = [0, 2, 3, 4] if mask is None else [0, 2, 4]
    rank = Rank()
    (mean,) = rank.ask(lambda x, nodes: Mean(values[nodes], weights[nodes], mask))
    np.testing.assert_allclose(mean[0], np.average(X[senders].numpy(), axis=0, weights=weights[senders].numpy()))
    n_up = len(senders)
    assert rank.counts == server_costs(n_up, n_up + 1, n_up * ROW_BYTES, (n_up + 1) * ROW_BYTES)


@pytest.mark.parametrize(("mask", "n_up", "n_down"), [(None, 3, 5), (mask_of(0, 1, 3), 2, 3)], ids=["all", "mask"])
def test_late_clients_pay_for_the_download_of_a_sum(mask, n_up, n_down):
    """They upload nothing, and a late client outside the mask does not download either."""
    rank = Rank()
    rank.network.late = mask_of(3, 4)
    rank.network.here = ~rank.network.late
    rank.ask(lambda x, nodes: Sum(x, rows=mask))
    assert rank.counts == server_costs(n_up, n_down, n_up * ROW_BYTES, n_down * ROW_BYTES)


@pytest.mark.parametrize(("result_bytes", "reply_bytes"), [(100, 100), (1000, N * ROW_BYTES)])
def test_a_forwarding_server_sends_the_shorter_of_the_sum_and_all_packets(result_bytes, reply_bytes):
    """The packets of both ranks count, and only rank 0 counts the two exchanges."""

    def forward(transport):
        rank = Rank(transport)
        rank.ask(lambda x, nodes: Sum(x, forward=True, length=lambda total: result_bytes))
        return rank.counts

    first, second = in_ranks(2, forward)
    assert first == server_costs(3, 3, 3 * ROW_BYTES, 3 * reply_bytes)
    assert second == server_costs(2, 2, 2 * ROW_BYTES, 2 * reply_bytes, exchanges=0)


def test_a_server_function_may_return_parts_for_the_rows_of_available_nodes():
    """Every block gets both parts, and unavailable nodes cost nothing."""
    rank = Rank(is_split=True)
    rank.network.here = mask_of(0, 2, 3)
    first, second = rank.ask(lambda x, nodes: Collect(x, lambda rows: (rows[1], rows[:, 0])))
    for answer in (first, second):
        assert [part[0].tolist() for part in answer] == [X[2].tolist(), X[[0, 2, 3], 0].tolist()]
    assert rank.counts == server_costs(3, 3, 3 * ROW_BYTES, 3 * 2 * ROW_BYTES)


def test_a_server_replies_to_each_available_client_and_its_host_pays_nothing():
    """Node 2 hosts the server. Node 4 is unavailable, although its number is beyond those of all replies."""
    rank = Rank(is_split=True)
    rank.network.here = mask_of(0, 1, 2, 3)
    served = rank.ask(lambda x, nodes: Serve(Padded(x, nodes), lambda rows, clients: (3 * rows[:, :2], "kept"), at=2))
    replies = torch.cat([reply for reply, _ in served])[np.argsort(rank.layout.nodes)]
    assert torch.equal(replies[:4], 3 * X[:4, :2])
    assert [memory for _, memory in served] == ["kept", "kept"]
    assert rank.counts == server_costs(3, 3, 3 * ROW_BYTES + 0 + 1 + 3, 3 * 16)


@pytest.mark.parametrize("has_uploads", [False, True])
def test_a_server_step_in_one_direction_is_one_exchange(has_uploads):
    """Features see the request only if the clients send something."""
    rank = Rank(is_split=True)
    feature = rank.network.hooks.answer = Mock(wraps=rank.network.respond)
    if has_uploads:
        assert rank.ask(lambda x, nodes: Serve(x, lambda rows, clients: (None, 7))) == [(None, 7)] * 2
        assert rank.counts == server_costs(N, 0, N * ROW_BYTES, 0, exchanges=1)
    else:
        rank.ask(lambda x, nodes: Serve(None, lambda rows, clients: (X[:1], 7)))
        assert rank.counts == server_costs(0, N, 0, N * ROW_BYTES, exchanges=1)
    assert feature.called == has_uploads


def test_a_mean_of_a_cohort_divides_by_its_members_in_the_mask():
    """Node 0 is in the mask but not in the cohort. Afterwards, the network has all nodes again."""
    rank = Rank()
    with rank.network.serving(Cohort(rank.layout, np.array([1, 2, 4])), [slice(0, 3)]):
        (mean,) = rank.ask(lambda x, nodes: Mean(x, rows=mask_of(0, 1, 4)))
    np.testing.assert_allclose(mean[0], (X[1] + X[4]) / 2)
    np.testing.assert_allclose(rank.ask(lambda x, nodes: Mean(x))[0][0], X.mean(dim=0))


LONG = torch.ones(1, 1, dtype=torch.float64).expand(N, LONG_PART)


@pytest.mark.parametrize(
    ("second_part", "options", "attributes", "is_joined"),
    [
        pytest.param(LONG, {}, {}, False, id="long rows"),
        pytest.param(LONG[:, 1:], {}, {}, True, id="shorter rows"),
        pytest.param(LONG.float(), {}, {}, True, id="another type"),
        pytest.param(LONG[:, :, None], {}, {}, True, id="three axes"),
        pytest.param(LONG, {"length": len}, {}, True, id="compressed result"),
        pytest.param(LONG, {}, {"has_built_in_method": False}, True, id="custom method"),
    ],
)
def test_only_long_parts_of_built_in_methods_are_summed_without_joining(
    second_part, options, attributes, is_joined, monkeypatch
):
    """Joining would copy large models, but every other message needs it."""
    network = Rank().network
    vars(network).update({"has_built_in_method": True, "respond": Mock()} | attributes)
    monkeypatch.setattr(answers, "answered_together", Mock())
    network.answer([Sum((LONG, second_part), **options)])
    assert (answers.answered_together.called, network.respond.called) == (is_joined, not is_joined)


def test_long_parts_are_joined_for_a_mixing(monkeypatch):
    """Only sums and means can take the parts separately."""
    network = Rank().network
    network.has_built_in_method = True
    monkeypatch.setattr(answers, "answered_together", Mock())
    network.answer([Mix((LONG, LONG))])
    answers.answered_together.assert_called_once()


@pytest.mark.parametrize(("n", "has_cohort", "is_copied"), [(2, False, False), (2, True, False), (3, True, True)])
def test_only_the_single_row_of_a_rank_is_summed_without_a_copy(n, has_cohort, is_copied, monkeypatch):
    """This also holds in a cohort of all nodes, and the rows stay unchanged."""
    monkeypatch.setattr(answers, "weighted", Mock(wraps=answers.weighted))
    topology = build(f"complete:n={n}")

    def add(transport):
        layout = Layout(topology, transport=transport)
        network = LocalNetwork(layout, [slice(0, layout.rows)], {}, Counts())
        cohort = Cohort(layout, np.arange(n))
        with network.serving(cohort, network.blocks) if has_cohort else nullcontext():
            rows = X[network.nodes]
            np.testing.assert_allclose(network.answer([Sum(rows)])[0][0], X[:n].sum(dim=0))
            assert torch.equal(rows, X[network.nodes])

    in_ranks(2, add)
    assert answers.weighted.called == is_copied
