"""Checks the rules of custom algorithms in every round of their real run.

A violation is an error if the result would then depend on the blocks or processes. If the run still computes what the
code says, its result gets a note. Changes in place are found by the version that torch counts for every tensor.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.api.requests import Attacked, Collect, Gathered, Routed, Serve
from fedsim.api.rows import alike
from fedsim.engine.rounds.coroutines import Begin, Player
from fedsim.engine.rounds.downloads import Downloads
from fedsim.engine.states import parts_of
from fedsim.engine.streams import START, RoundDraws, Streams
from fedsim.errors import BrokenRule, InputError, RunError
from fedsim.parallel.transport import as_bytes

if TYPE_CHECKING:
    from fedsim.api.algorithm import SyncAlgorithm
    from fedsim.engine.feature import Run
    from fedsim.engine.oracle import BlockOracle

CHECKPOINT_KEY = "rules"  # the name of the findings in a checkpoint
NEW_TENSORS = "Compute a new tensor instead, as in `v = v * 2` for `v *= 2` or `v.mul_(2)`"


@dataclass
class _Watched:
    """A tensor that the algorithm should only read.

    Attributes:
        name: how messages call it.
        handle: an empty tensor that shares its version, so that the algorithm can still free the numbers.
        last_seen_version: the version at the last look.
        is_common: whether several blocks have these numbers, so that each one sees the changes of the others.
    """

    name: str
    handle: torch.Tensor
    last_seen_version: int
    is_common: bool

    @property
    def was_changed_in_place(self) -> bool:
        """Whether the tensor has changed since the last look. torch increments `_version` at each change in place."""
        return self.handle._version != self.last_seen_version

    def mark_as_seen(self) -> None:
        self.last_seen_version = self.handle._version


class CheckedPlayer(Player):
    """Runs the blocks of a custom algorithm, and checks what they do with their states, answers and random numbers.

    Attributes:
        violations: for each rule and subject, the note on its first violation that was no error.
    """

    def __init__(self, run: Run, streams: Streams) -> None:
        super().__init__(run, streams)
        self.violations: dict[str, str] = {}  # notes for the user, by a key such as "rows of x" that prevents repeats
        self._watched: list[_Watched] = []  # tensors that the algorithm must not change in place
        self._when = ""  # for messages, such as "in round 3"
        # The algorithm's options that some round must read, each with the advice to give if none does.
        self._options_to_check = dict(run.algorithm.options_to_apply)
        self._options_read: set[str] = set()
        self._has_played_round = False
        self._download_checker: Downloads | None = None

    def for_round(self, k: int) -> SyncAlgorithm:
        """Return the algorithm of round k.

        If options are checked, the returned algorithm records each option that it reads in `self._options_read`.
        """
        algorithm = super().for_round(k)
        return algorithm.derived(_read_options=self._options_read) if self._options_to_check else algorithm

    def refuse_ignored_options(self) -> None:
        """Reject options that no round has read. An option may only be needed in some rounds, or on some ranks."""
        if not self._options_to_check:
            return
        was_read_here = np.array([int(name in self._options_read) for name in self._options_to_check])
        n_reading_ranks_by_option = self._run.total(was_read_here)  # All ranks must take part in this sum.
        if not self._has_played_round:
            return
        for (name, advice), n_ranks in zip(self._options_to_check.items(), n_reading_ranks_by_option, strict=True):
            if not n_ranks:
                error = InputError(
                    f"algorithm.{name}: the rounds of {self._run.algorithm.called} have ignored this setting. Remove"
                    f" it, or {advice}"
                )
                error.on_all_ranks = True
                raise error

    def cloned_if_custom(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.clone()

    def _free_shared_copies(self, finished_states: Sequence[Any]) -> None:
        """Keep the shared fields of all blocks, because the checks need each state as the algorithm returned it."""

    def play(self, step: int, start_or_round: Begin, inputs: list[Any], oracles: Sequence[BlockOracle]) -> list[Any]:
        """Run the start or a round as `Player` does, and check that the custom algorithm follows the rules.

        Args:
            step: the number of the round, or `START`.
            start_or_round: the algorithm's start or round, which returns the coroutine of a block of nodes.
            inputs: each block's state or initial models. The algorithm must not change them in place.
        """
        self._begin_watching(step, inputs, oracles)
        states = self._play_watched(step, start_or_round, inputs, oracles)
        self._check_new_states(states, oracles, is_start=step == START)
        self._has_played_round = step != START
        # Watch the new states until the next round, because observations could change them in place.
        self._watch_inputs(states)
        return states

    def _play_watched(
        self, step: int, start_or_round: Begin, inputs: list[Any], oracles: Sequence[BlockOracle]
    ) -> list[Any]:
        """Run a step as `Player.play` does, report its changes in place, and then stop watching its tensors."""
        try:
            with self._recording_read_fields():
                states = super().play(step, start_or_round, inputs, oracles)
        except RuntimeError as error:
            self._raise_if_field_type_is_cause(error)
            raise
        else:
            self._report_changes_in_place()
        finally:
            self._watched = []
        return states

    def watch_replaced(self, states: Sequence[Any]) -> None:
        """Watch these states for changes in place, instead of those that the last round returned."""
        self._watched = []
        self._watch_inputs(states)

    def _recording_read_fields(self) -> AbstractContextManager[Any]:
        """Return a context that records which shared fields the clients read, if their downloads are checked."""
        return self._download_checker.watching() if self._download_checker else nullcontext()

    def _check_new_states(self, states: list[Any], oracles: Sequence[BlockOracle], is_start: bool) -> None:
        """Check the types of the fields, and that shared fields were sent to the clients and are equal everywhere."""
        self._check_fields(states, oracles, is_start=is_start)
        self._check_downloads(states[0])
        self._compare_shared_fields(states[0])

    def _begin_watching(self, step: int, inputs: list[Any], oracles: Sequence[BlockOracle]) -> None:
        """Start to watch a step's inputs for changes in place, and to track what its clients download.

        `inputs` has each block's state or initial models. First, report whether observations have changed the states
        since the last step.
        """
        self._note_changes_by_observations()
        self._when = "at the start" if step == START else f"in round {step}"
        self._watch_inputs(inputs)
        for oracle in oracles:
            oracle.remark = self._note_once  # Through this callback, code that has the oracle can report a violation.
        self._watch_weights(oracles)
        self._download_checker = self._make_download_checker(inputs[0], oracles[0])

    def _raise_if_field_type_is_cause(self, error: RuntimeError) -> None:
        """Blame a failed step on a field of the wrong floating-point type, if `_check_fields` has noted one.

        Raise a RunError that quotes this note and `error`. Without such a note, do nothing.
        """
        causes = [note for key, note in self.violations.items() if key.startswith("type of field")]
        if causes:
            raise RunError(f"algorithm: {causes[0]}. It has failed {self._when}: {error}") from error

    def _note_changes_by_observations(self) -> None:
        """Note tensors of the state that were changed in place between two rounds.

        The cause must be an observation: a call such as `local_model`, by which metrics are recorded.
        """
        changed = [watched.name for watched in self._watched if watched.was_changed_in_place]
        for name in dict.fromkeys(changed):
            self._note_once(
                f"observed {name}",
                f"{name} was changed in place by an observation such as local_model, after it was computed"
                f" {self._when}, so the result depends on record.every. {NEW_TENSORS}",
            )
        self._watched = []

    def answer(self, requests: list[Any]) -> list[Any]:
        """Answer the requests, check the type of the message, and watch the answers for changes in place."""
        first = requests[0]
        request_name = type(first).__name__
        calls_server = isinstance(first, Serve | Collect)
        # Report the blocks' changes in place now, so that they are not attributed to the server's function below.
        if calls_server:
            self._report_changes_in_place()
        answers = self._answer_with_downloads(requests)
        if calls_server:
            self._report_changes_in_place(by_server=True)
        self._check_message(request_name, _sent_values(first))
        # The answer to `Attacked` consists of the algorithm's own tensors, so the algorithm may change them in place.
        returns_own_message = isinstance(first, Attacked)
        if not returns_own_message:
            self._watch(f"the answer to {request_name}", [list(_tensors(answer)) for answer in answers])
        return answers

    def _make_download_checker(self, state: Any, oracle: BlockOracle) -> Downloads | None:
        """Return a checker that finds shared fields which sampled clients read without downloading them.

        Return None if no clients are sampled, or if such a field has already been reported.
        """
        all_clients_take_part = oracle.cohort is None
        is_already_reported = "unsent fields" in self.violations
        if all_clients_take_part or is_already_reported:
            return None
        problem = self._run.problem
        # Robust aggregation keeps its last result in the field `change`. Only the server reads that field.
        server_only_fields = ("change",) if self._run.algorithm.aggregates_robustly else ()
        return Downloads(state, model_size=problem.dim - problem.local_dim, server_only_fields=server_only_fields)

    def _answer_with_downloads(self, requests: list[Any]) -> list[Any]:
        """Answer the requests of all blocks of nodes, and record how much a client downloads with the answer."""
        first = requests[0]
        sends_nothing = isinstance(first, Attacked)  # This request only lets an adversary forge local values.
        if self._download_checker is None or sends_nothing:
            return super().answer(requests)

        is_upload = _sent_values(first) is not None
        with self._download_checker.answering(is_upload=is_upload):
            answers = super().answer(requests)
        downloaded = answers[0]  # All blocks make the same request, so the first block stands for all.
        if isinstance(first, Serve):
            downloaded, _server_memory = downloaded
        self._download_checker.count_received(downloaded)
        return answers

    def _check_downloads(self, state: Any) -> None:
        """Warn the user if sampled clients have read more of the server's state than the server has sent them.

        An algorithm can read a shared field of `state` without any message. A real client would have to download that
        field, so the run then counts too few bytes.
        """
        if self._download_checker is None:
            return
        unsent_names = self._download_checker.unsent_fields(state)
        if not unsent_names:
            return
        fields = " and ".join(f"{type(state).__name__}.{name}" for name in unsent_names)
        code_that_sends_a_field = f"await Serve(None, lambda _, nodes: (s.{unsent_names[0]}, None))"
        self._note_once(
            "unsent fields",
            f"sampled clients read {fields} {self._when}, which is more than they receive. If they need all of it,"
            f" bytes_down is too small: send a field by `{code_that_sends_a_field}`",
        )

    def _draws(self, nodes: NDArray[np.int64], step: int) -> RoundDraws:
        draws = super()._draws(nodes, step)
        draws.on_repeat = self._note_repeated_name
        return draws

    def _note_once(self, key: str, text: str) -> None:
        self.violations.setdefault(key, text)

    def _note_repeated_name(self, stream_name: str) -> None:
        """Warn that the algorithm has drawn twice from the same named random stream in one round."""
        self._note_once(
            key=f"name {stream_name}",
            text=f"rng got the name {stream_name!r} twice {self._when}, and returned the same random numbers. For new"
            " numbers, leave out the name, as in rng.normal(count)",
        )

    def _watch_inputs(self, inputs_by_block: Sequence[Any]) -> None:
        """Watch the inputs of a step for changes in place: each block's initial models, or each block's state."""
        first = inputs_by_block[0]
        # `_watch` takes a list of tensors for each block. Here, each list has a single tensor.
        if isinstance(first, torch.Tensor):
            self._watch("x0", by_block=[[initial_models] for initial_models in inputs_by_block])
            return
        for field_name, value, _is_per_node in parts_of(first):
            if isinstance(value, torch.Tensor):
                tensors_by_block = [[getattr(state, field_name)] for state in inputs_by_block]
                self._watch(f"{type(first).__name__}.{field_name}", by_block=tensors_by_block)

    def _watch_weights(self, oracles: Sequence[BlockOracle]) -> None:
        """Watch the nodes' weights in the objective, which an algorithm reads as `f.scale` and `f.weights`."""
        self._watch("f.scale", by_block=[[oracle.scale] for oracle in oracles])
        # Either all blocks have `weights`, or the objective is unweighted and none has them.
        weights_by_block = [[oracle.weights] for oracle in oracles if oracle.weights is not None]
        if weights_by_block:
            self._watch("f.weights", by_block=weights_by_block)

    def _watch(self, name: str, by_block: Sequence[Sequence[torch.Tensor]]) -> None:
        """Start to watch tensors for changes in place, which torch counts in each tensor's `_version`.

        `by_block[b][i]` is tensor number i of block b. If the blocks have the same memory for it, it is watched once.
        """
        for one_per_block in zip(*by_block, strict=True):
            is_common = _share_memory(one_per_block)
            distinct_tensors = one_per_block[:1] if is_common else one_per_block
            for tensor in distinct_tensors:
                if tensor.is_inference():
                    continue  # torch does not count the changes of inference tensors.
                handle = _version_handle(tensor)
                self._watched.append(_Watched(name, handle, last_seen_version=handle._version, is_common=is_common))

    def _report_changes_in_place(self, by_server: bool = False) -> None:
        """Report watched tensors that were changed in place since the last look.

        Changing a tensor that several blocks share (`is_common`) is an error, because each block applies the change
        again. All other changes only get a note. So do those `by_server`, because a server's function runs only once.
        """
        changed = [watched for watched in self._watched if watched.was_changed_in_place]
        if not changed:
            return
        for watched in changed:
            watched.mark_as_seen()
        common_names = [watched.name for watched in changed if watched.is_common]
        if common_names and not by_server:
            raise BrokenRule(
                f"algorithm: {common_names[0]} was changed in place {self._when}, but several blocks of nodes share it,"
                f" so that the change is applied several times. {NEW_TENSORS}"
            )
        distinct_names = dict.fromkeys(watched.name for watched in changed)
        for name in distinct_names:
            self._note_once(
                f"in place {name}",
                f"{name} was changed in place {self._when}, so every other name of this tensor has lost its old value,"
                f" too. {NEW_TENSORS}",
            )

    def _is_model_in_other_float_type(self, value: Any) -> bool:
        """Return whether a tensor has rows of at least a model's length, in another floating-point type."""
        if not isinstance(value, torch.Tensor):
            return False
        problem = self._run.problem
        has_other_float_type = value.is_floating_point() and value.dtype != problem.dtype
        return has_other_float_type and value.shape[1:].numel() >= problem.dim

    def _describe_type_mismatch(self, value: torch.Tensor) -> str:
        return f"{value.dtype} {self._when}, but the model has {self._run.problem.dtype}".replace("torch.", "")

    def _check_message(self, request_name: str, message: Any) -> None:
        """Note if a message sends models in a wider floating-point type than the problem's, which wastes bytes.

        A narrower type is not reported, because it is a way to compress a message.
        """
        for part in message if isinstance(message, tuple) else (message,):
            if self._is_model_in_other_float_type(part) and part.dtype.itemsize > self._run.problem.dtype.itemsize:
                mismatch = self._describe_type_mismatch(part)
                advice = "These bytes are counted. Convert the message with .to(s.x)"
                self._note_once(f"type of {request_name}", f"{request_name} has sent {mismatch}. {advice}")

    def _check_fields(self, states: Sequence[Any], oracles: Sequence[BlockOracle], is_start: bool) -> None:
        """Note fields of another type than the model, and shared fields that depend on the nodes."""
        for name, value, is_per_node in parts_of(states[0]):
            if self._is_model_in_other_float_type(value):
                field = f"{type(states[0]).__name__}.{name}"
                self._note_once(
                    f"type of field {name}",
                    f"{field} has {self._describe_type_mismatch(value)}. Convert it with .to(x0)",
                )
            if not is_per_node:
                self._check_same_in_all_blocks(states, name, is_start)
                self._note_rows_in_shared_field(states, name, oracles[0])

    def _check_same_in_all_blocks(self, states: Sequence[Any], name: str, is_start: bool) -> None:
        """Raise BrokenRule if a shared field differs between the states of blocks. At the start, only note it."""
        value = getattr(states[0], name)
        if all(_equal_up_to_rounding(value, getattr(state, name)) for state in states[1:]):
            return
        field = f"{type(states[0]).__name__}.{name}"
        if not is_start:
            raise BrokenRule(
                f"algorithm: {field} differs between blocks of nodes {self._when}. {self._advice_on_shared_field}"
            )
        # `x0[:1]` is the usual way to start all nodes from the point of the first one.
        self._note_once(f"start of {name}", f"{field} differs between nodes at the start, and all use the first one")

    def _note_rows_in_shared_field(self, states: Sequence[Any], name: str, first_oracle: BlockOracle) -> None:
        """Note a field that is declared as shared by all nodes, but seems to hold one row for each node.

        `states` has one state for each block, which is a group of nodes that are computed together.
        """
        n_rows = _n_rows_unless_repeated(getattr(states[0], name))
        if n_rows <= 1:
            return
        is_model = name == "x"  # A shared model must be a single row.
        if is_model or _looks_like_rows_of_block(n_rows, first_oracle, n_blocks=len(states)):
            field = f"{type(states[0]).__name__}.{name}"
            text = f"{field} has {n_rows} rows {self._when}, which only works with a single block of nodes"
            self._note_once(f"rows of {name}", f"{text}. {self._advice_on_shared_field}")

    @property
    def _advice_on_shared_field(self) -> str:
        """The advice for a field that is declared as shared, but differs between nodes.

        With personal layers (`problem.local`), even the answer to `Mean` differs, because each node gets its own layers
        back. This does not happen for the clients of a server (`plays_in_cohorts`).
        """
        advice = "It is declared as Shared. Compute it from shared values, or declare it as Rows"
        if self._run.problem.local_dim and not self._run.algorithm.plays_in_cohorts:
            return f"{advice}: with problem.local, a mean has the personal layers of each node"
        return advice

    def _compare_shared_fields(self, state: Any) -> None:
        """Raise BrokenRule if a shared field differs between ranks by more than rounding.

        The ranks exchange checksums first, and only send the fields whose checksums differ.
        """
        shared = {name: value for name, value, is_per_node in parts_of(state) if not is_per_node}
        if self._run.layout.size == 1 or not shared:
            return
        checksums = self._checksums_of_all_ranks(shared.values())
        for (name, value), checksum_by_rank in zip(shared.items(), checksums, strict=True):
            if (checksum_by_rank != checksum_by_rank[0]).any():
                self._check_same_on_all_ranks(f"{type(state).__name__}.{name}", value)

    def _checksums_of_all_ranks(self, values: Iterable[Any]) -> NDArray[np.int64]:
        """Return every rank's checksum of each value, `[values, ranks]`. All ranks must call this together."""
        own_checksums = np.array([_checksum(value) for value in values], np.int64)
        bytes_by_rank = self._run.layout.transport.all_gather(as_bytes(own_checksums))
        return np.array([part.view(np.int64) for part in bytes_by_rank]).T

    def _check_same_on_all_ranks(self, field: str, value: Any) -> None:
        """Raise BrokenRule on all ranks if their values of a shared field differ by more than rounding."""
        first, *others = self._run.layout.transport.gather_objects(_without_repeated_rows(value))
        if not all(_equal_up_to_rounding(first, other) for other in others):
            error = BrokenRule(
                f"algorithm: {field} differs between processes {self._when}. {self._advice_on_shared_field}"
            )
            error.on_all_ranks = True
            raise error

    def share_findings(self) -> None:
        """Give each rank the violations of the rules that any rank has found. All ranks must call this together."""
        if self._run.layout.size == 1:
            return
        by_rank = self._run.layout.transport.gather_objects(self.violations)
        self.violations = {}
        for violations in by_rank:
            for key, text in violations.items():
                self._note_once(key, text)

    def notes(self) -> list[str]:
        return list(self.violations.values())

    def save(self) -> dict[str, NDArray]:
        record = {"violations": self.violations, "read": sorted(self._options_read & self._options_to_check.keys())}
        return {CHECKPOINT_KEY: np.frombuffer(json.dumps(record).encode(), np.uint8)}

    def load(self, saved: Mapping[str, NDArray]) -> None:
        """Restore the violations, and the options that rounds have read, from a checkpoint."""
        if CHECKPOINT_KEY not in saved:
            # An older checkpoint does not say which options were read. Check none, so that none is wrongly rejected.
            self._options_to_check = {}
            return
        record = json.loads(saved[CHECKPOINT_KEY].tobytes())
        self.violations = record["violations"]
        self._options_read.update(record["read"])


def _sent_values(request: Any) -> Any:
    """Return the values that a request sends, which are its field `v`, or None if it sends none."""
    return getattr(request, "v", None)


def _looks_like_rows_of_block(n_rows: int, oracle: BlockOracle, n_blocks: int) -> bool:
    """Return whether a shared field with `n_rows` rows seems to have one row for each node of the oracle's block."""
    if n_blocks > 1:
        return False  # Such rows would differ between the blocks, which another check reports.
    n_nodes_in_block = len(oracle.nodes)
    # Even a single block may lack nodes: those of other ranks, and clients that were not sampled for this round.
    block_lacks_nodes = n_nodes_in_block < oracle.n
    # If the block has all n nodes, n rows are not suspicious, because a server may keep a table of all nodes.
    return block_lacks_nodes and n_rows == n_nodes_in_block


def _share_memory(one_per_block: Sequence[torch.Tensor]) -> bool:
    """Return whether several blocks hold the very same numbers. The first two blocks stand for all."""
    first = one_per_block[0]
    return len(one_per_block) > 1 and first.numel() > 0 and first.data_ptr() == one_per_block[1].data_ptr()


def _version_handle(tensor: torch.Tensor) -> torch.Tensor:
    """Return an empty tensor whose `_version` counts the changes in place of `tensor`. It keeps no memory alive."""
    handle = tensor.detach()  # A detached tensor shares the version counter.
    handle.data = tensor.new_empty(0)
    return handle


def _tensors(answer: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors in the answer to a request."""
    if isinstance(answer, torch.Tensor):
        yield answer
    elif isinstance(answer, Gathered | Routed):
        yield answer.values
    elif isinstance(answer, tuple):
        for part in answer:
            yield from _tensors(part)


def _equal_up_to_rounding(first: Any, other: Any) -> bool:
    """Return whether two values are equal. Tensors may differ by rounding, and by broadcasting of one row."""
    if first is other:
        return True
    if isinstance(first, torch.Tensor) and isinstance(other, torch.Tensor):
        return _are_same_tensors(first, other)
    are_floats = isinstance(first, float) and isinstance(other, float)
    return bool(np.array_equal(first, other, equal_nan=are_floats))


def _are_same_tensors(first: torch.Tensor, other: torch.Tensor) -> bool:
    """Return whether two tensors are equal, apart from rounding and from how often they repeat a single row."""
    if first.shape == other.shape:
        return torch.equal(first, other) or _are_close(first, other)
    if first.shape[1:] != other.shape[1:]:
        return False
    # The numbers of rows differ. The tensors then only agree if all their rows are the same row.
    all_rows = torch.cat([first, other])
    return _are_close(first[:1].expand_as(all_rows), all_rows)


def _are_close(first: torch.Tensor, other: torch.Tensor) -> bool:
    """Return whether tensors of one shape differ by at most 16 rounding errors of the first one's largest number."""
    if not first.is_floating_point():
        return torch.equal(first, other)
    largest = float(first.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0).abs().max())
    tolerance = 16 * torch.finfo(first.dtype).eps * largest
    return torch.allclose(first, other.to(first), rtol=0, atol=tolerance, equal_nan=True)


def _n_rows_unless_repeated(value: Any) -> int:
    """Return the number of rows of a tensor with two or more axes. One expanded row, or any other value, gives 1."""
    return len(value) if isinstance(value, torch.Tensor) and value.dim() > 1 and not alike(value) else 1


def _without_repeated_rows(value: Any) -> Any:
    """Return a shared value on the CPU. A tensor that is expanded from one row is reduced to that row."""
    if not isinstance(value, torch.Tensor):
        return value
    is_one_expanded_row = value.dim() > 0 and alike(value)
    stored = value[:1] if is_one_expanded_row else value
    return stored.detach().cpu().contiguous()


def _checksum(value: Any) -> int:
    """Return a checksum of a shared value, by which ranks compare it without sending it."""
    value = _without_repeated_rows(value)
    if isinstance(value, torch.Tensor):
        return zlib.crc32(value.reshape(-1).view(torch.uint8).numpy().data)
    return zlib.crc32(repr(value).encode())
