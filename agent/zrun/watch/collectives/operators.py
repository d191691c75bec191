"""The recorded c10d operators and their names in the heartbeat."""

from typing import Final

OPERATORS: Final = {
    "allreduce_": "all_reduce",
    "broadcast_": "broadcast",
    "reduce_": "reduce",
    "allgather_": "all_gather",
    "gather_": "gather",
    "scatter_": "scatter",
    "reduce_scatter_": "reduce_scatter",
    "alltoall_": "all_to_all",
    "alltoall_base_": "all_to_all",
    "barrier": "barrier",
    "send": "send",
    "recv_": "recv",
    "recv_any_source_": "recv_any_source",
    "_allgather_base_": "all_gather_into_tensor",
    "_reduce_scatter_base_": "reduce_scatter_tensor",
    "allreduce_coalesced_": "allreduce_coalesced",
    "allgather_coalesced_": "allgather_coalesced",
    "allgather_into_tensor_coalesced_": "allgather_coalesced",
    "reduce_scatter_tensor_coalesced_": "reduce_scatter_coalesced",
    "monitored_barrier_": "monitored_barrier",
    "gather_into_tensor_": "gather",
}
"""Operator -> its name in the heartbeat."""
ASYNC_NAMES: Final = ("async_op", "asyncOp")
"""The name of the argument that makes a call asynchronous, in current and older torch versions."""
