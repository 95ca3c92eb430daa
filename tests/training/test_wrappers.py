"""Habits of scripts on two processes, compared with torch's optimisers and DistributedDataParallel."""

import copy
import gc
import warnings
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from support.rank_one import RankOne
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from training.jobs import returned
from training.loops import RECORDS, flat, loss_of, network, step, through_file

import fedsim

pytestmark = pytest.mark.slow
ALLREDUCE = {"kind": "allreduce_sgd", "lr": 0.1}
ADAMW = {"kind": "adamw", "weight_decay": 0.1}


def assert_close(model, twin):
    torch.testing.assert_close(flat(model), flat(twin), rtol=0, atol=1e-13)


def train(model, rank, *steps):
    for _ in range(3):
        model.zero_grad()
        loss_of(model, RECORDS[rank]).backward()
        for take_step in steps:
            take_step()


def diloco_with_groups_and_a_cycle(rank):
    def groups_of(model):
        return [{"params": model[0].parameters()}, {"params": model[2].parameters()}]

    model, twin = network(), network()
    server = {"kind": "sgd", "step": 1, "momentum": 0}
    algorithm = {"kind": "diloco", "lr": 0.1, "local_steps": 2, "optimiser": ADAMW, "server": server}
    ours = fedsim.Optimizer(model, algorithm, "server", groups=groups_of(model))
    theirs = torch.optim.AdamW(groups_of(twin), weight_decay=0.1)
    for trained, optimizer in ((model, ours), (twin, theirs)):
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.01, 0.1], 10)
        for number in range(6):
            step(trained, optimizer, RECORDS[rank])
            scheduler.step()
            if trained is twin and number % 2:
                for parameter in twin.parameters():
                    dist.all_reduce(parameter.data.div_(2))
    assert_close(model, twin)


def other_optimisers_in_the_wrapper(rank):
    def by_hand(layer):
        for parameter in layer.parameters():
            parameter.data -= 0.1 * parameter.grad

    for step_of in (lambda layer: torch.optim.SGD(layer.parameters(), 0.1).step, lambda layer: lambda: by_hand(layer)):
        model = network()
        wrapped = DistributedDataParallel(model)
        ours = fedsim.Optimizer(model[0], ALLREDUCE)
        with pytest.raises(fedsim.InputError, match=r"2\.weight is trained outside of fedsim.Optimizer"):
            train(wrapped, rank, ours.step, step_of(model[2]))


def two_optimisers_or_an_untrained_layer(rank):
    for layers in ([0], [0, 2]):
        model, twin = network(), network()
        train(DistributedDataParallel(model), rank, *(fedsim.Optimizer(model[k], ALLREDUCE).step for k in layers))
        theirs = [torch.optim.SGD(twin[k].parameters(), 0.1) for k in layers]
        train(DistributedDataParallel(twin), rank, *(optimizer.step for optimizer in theirs))
        assert_close(model, twin)


def a_later_optimiser_of_torch(rank):
    model, twin = network(), network()
    wrapped = DistributedDataParallel(model)
    ours = fedsim.Optimizer(model, ALLREDUCE)
    theirs = torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(fedsim.InputError, match=r"Delete the fedsim\.Optimizer"):
        train(wrapped, rank, theirs.step)
    del ours
    gc.collect()
    train(wrapped, rank, theirs.step)
    train(DistributedDataParallel(twin), rank, torch.optim.SGD(twin.parameters(), 0.1).step)
    assert_close(model, twin)


def a_copy_of_the_wrapper(rank):
    wrapped, twin = DistributedDataParallel(network()), DistributedDataParallel(network())
    ours = fedsim.Optimizer(wrapped, ALLREDUCE)
    train(wrapped, rank, ours.step)
    train(twin, rank, torch.optim.SGD(twin.parameters(), 0.1).step)
    copies = copy.deepcopy(wrapped), copy.deepcopy(twin)
    for model in copies:
        train(model, rank, torch.optim.SGD(model.parameters(), 0.1).step)
    assert_close(*copies)


def forward_of_a_later_wrapper(rank):
    for first_pass in (lambda _: nullcontext(), DistributedDataParallel.no_sync):
        model, twin = network(), network()
        optimizer = fedsim.Optimizer(model, ALLREDUCE)
        wrapped = DistributedDataParallel(model)
        with first_pass(wrapped):
            loss_of(wrapped.forward, RECORDS[rank]).backward()
        loss_of(wrapped.forward, RECORDS[rank]).backward()
        (2 * loss_of(twin, RECORDS[rank])).backward()
        torch.testing.assert_close([p.grad for p in model.parameters()], [p.grad for p in twin.parameters()])
        optimizer.step()


def a_scheduler_that_one_rank_skips(rank):
    model = network()
    optimizer = fedsim.Optimizer(model, ALLREDUCE)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    train(model, rank, optimizer.step, *[scheduler.step] * rank)
    with pytest.warns(UserWarning, match="drift apart"):
        optimizer.eval()


def a_communication_hook(rank):
    wrapped = DistributedDataParallel(network())
    wrapped.register_comm_hook(None, fp16_compress_hook)
    with pytest.raises(fedsim.InputError, match="has a communication hook"):
        fedsim.Optimizer(wrapped, ALLREDUCE)


def buffers_of_first_rank(rank):
    def with_buffers(seed):
        model = network(seed=seed)
        model.register_buffer("projection", torch.randn(3, 3).bfloat16(), persistent=False)
        model.register_buffer("mask", torch.rand(20) > 0.5)
        model.register_buffer("expanded", torch.randn(()).expand(3))
        model.register_buffer("sparse", torch.randn(3, 3).relu().to_sparse())
        model.register_buffer("own", torch.tensor(rank))
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["own"])
        return model

    model = with_buffers(rank)
    optimizer = fedsim.Optimizer(model, ALLREDUCE)
    optimizer.load_state_dict(through_file(optimizer.state_dict()))
    torch.testing.assert_close(dict(model.named_buffers()), dict(with_buffers(0).named_buffers()), rtol=0, atol=0)


def buffers_stay_with_their_rank(rank):
    model = network()
    model.register_buffer("own", torch.zeros(()))
    wrapped = DistributedDataParallel(model)
    optimizer = fedsim.Optimizer(wrapped, ALLREDUCE)
    model.own += rank
    train(wrapped, rank, optimizer.step)
    assert model.own == rank


def state_of_a_compiled_model(rank):
    model, resumed = network(), network()
    model.register_buffer("own", torch.ones(()))
    resumed.register_buffer("own", torch.zeros(()))
    state = fedsim.Optimizer(torch.compile(model, backend="eager"), ALLREDUCE).state_dict()
    fedsim.Optimizer(resumed, ALLREDUCE).load_state_dict(state)
    assert resumed.own == 1


def a_sharded_model(rank):
    from torch.distributed.fsdp import FullyShardedDataParallel

    with pytest.raises(fedsim.InputError, match="is sharded"):
        fedsim.Optimizer(FullyShardedDataParallel(network(), device_id=torch.device("cpu")), ALLREDUCE)


def state_of_first_rank_for_allreduce(rank):
    model, resumed_model = network(), network()
    optimizer = fedsim.Optimizer(model, ALLREDUCE | {"optimiser": ADAMW})
    train(model, rank, optimizer.step)
    states = [optimizer.state_dict()]
    dist.broadcast_object_list(states)
    resumed = fedsim.Optimizer(resumed_model, ALLREDUCE | {"optimiser": ADAMW})
    resumed.load_state_dict(states[0])
    train(model, rank, optimizer.step)
    train(resumed_model, rank, resumed.step)
    assert torch.equal(flat(resumed_model), flat(model))


def streams_of_unequal_length(rank):
    import datasets

    stream = datasets.Dataset.from_dict({"number": range(2 + 3 * rank)}).to_iterable_dataset()
    model = network()
    optimizer = fedsim.Optimizer(model, ALLREDUCE)
    # In the second epoch, only rank 0 knows its length.
    for loader in (DataLoader(stream, batch_size=None), stream if rank else list(stream)):
        numbers = []
        for batch in optimizer.batches(loader):
            step(model, optimizer, RECORDS[rank])
            numbers.append(batch["number"])
        assert numbers == [[0, 1, 0, 1, 0], [0, 1, 2, 3, 4]][rank]


class Router(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))
        self.balancer = fedsim.LoadBalancer(5, 1)

    def forward(self, logits):
        return self.balancer(self.scale * logits)[1].sum() + self.scale


def balancer_with_micro_batches(rank):
    router = Router()
    wrapped = DistributedDataParallel(router)
    for logits in RECORDS[rank][0].chunk(3):
        wrapped(logits).backward()
    router.balancer.update()
    chosen = torch.cat([RECORDS[0][0], RECORDS[1][0]]).argmax(1)
    assert torch.equal(router.balancer.loads, chosen.bincount(minlength=5))


def quantile_balancing_with_a_rank_of_padding(rank):
    balancer = fedsim.LoadBalancer(5, 1, bias_rule="qb", ema=0.5)
    balancer(RECORDS[2][0], mask=torch.full((40,), rank == 0))
    balancer.update()
    biases = [None, None]
    dist.all_gather_object(biases, balancer.bias)
    assert biases[0].any()
    assert torch.equal(*biases)


HABITS = (
    diloco_with_groups_and_a_cycle,
    other_optimisers_in_the_wrapper,
    two_optimisers_or_an_untrained_layer,
    a_later_optimiser_of_torch,
    a_copy_of_the_wrapper,
    forward_of_a_later_wrapper,
    a_scheduler_that_one_rank_skips,
    a_communication_hook,
    buffers_of_first_rank,
    buffers_stay_with_their_rank,
    state_of_a_compiled_model,
    a_sharded_model,
    state_of_first_rank_for_allreduce,
    streams_of_unequal_length,
    balancer_with_micro_batches,
    quantile_balancing_with_a_rank_of_padding,
)


def all_habits(rank):
    dist.init_process_group("gloo")
    for habit in HABITS:
        habit(rank)
    return len(HABITS)


@pytest.mark.long
def test_habits_give_the_result_of_torch_or_an_error(tmp_path):
    """Both ranks pass the assertions of every habit."""
    pytest.importorskip("datasets")
    assert returned(all_habits, 2, tmp_path) == [len(HABITS)] * 2


def warnings_of_three_ranks(rank):
    dist.init_process_group("gloo")
    pair, single = dist.new_group([0, 1]), dist.new_group([2])
    top_k = {"kind": "top_k", "ratio": 0.01}
    diloco = {"kind": "diloco", "lr": 0.1, "local_steps": 1, "compress": top_k}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        for method in diloco, diloco | {"delay": 1}, RankOne(self_contained=False):
            model = nn.Linear(102, 101)
            optimizer = fedsim.Optimizer(model, method, "server")
            if method is diloco:
                model = DistributedDataParallel(model, process_group=pair if rank < 2 else single)
            for _ in range(4):
                model(torch.randn(102)).square().mean().backward()
                optimizer.step()
                optimizer.eval()
                optimizer.train()
    return [str(warning.message)[:15] for warning in caught]


@pytest.mark.long
def test_a_job_says_once_how_it_differs_from_its_description(tmp_path):
    """A subgroup is no node, a delay overlaps nothing, and some messages are longer than counted."""
    of_all = ["algorithm.delay", "after its first"]
    of_pair = ["model: Distribu", *of_all]
    assert returned(warnings_of_three_ranks, 3, tmp_path) == [of_pair, of_pair, of_all]
