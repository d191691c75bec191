"""The model probe counts tied and frozen parameters correctly and lists layers and superblocks in order."""

import torch
from torch import Tensor, nn

from zrun.plan.model_probe import count_activation_bytes, count_parameters, find_units
from zrun.plan.wrap_benchmark import list_wrap_policies, select_by_size


class Layer(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.experts = nn.Linear(width, width, bias=False)


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList([Layer(width), Layer(width)])


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(10, 4)
        self.blocks = nn.ModuleList([Block(4), Block(4), Block(4)])
        self.head = nn.Linear(4, 10, bias=False)
        self.head.weight = self.embedding.weight
        self.empty = nn.ModuleList()


def test_tied_parameters_count_once_and_frozen_ones_do_not_learn() -> None:
    net = Net()
    net.embedding.weight.requires_grad_(False)
    assert count_parameters([net]) == [[40 + 6 * 16, 6 * 16]]
    assert count_parameters([net.embedding, net.head]) == [[40, 0], [0, 0]]


def test_layers_are_in_the_innermost_lists_and_super_blocks_in_the_outermost() -> None:
    net = Net()
    assert find_units(net, outermost=True) == list(net.blocks)
    assert find_units(net, outermost=False) == [
        layer for block in net.blocks for layer in block.get_submodule("layers").children()
    ]
    assert find_units(nn.Linear(2, 2), outermost=False) == []


def test_auto_wraps_what_is_a_sixteenth_of_the_model_and_equal_ways_are_tried_once() -> None:
    net = Net()
    assert select_by_size(net)[:3] == ["embedding", "blocks.0.layers.0.experts", "blocks.0.layers.1.experts"]
    assert list(list_wrap_policies(net)) == ["layer", "superblock", "auto"]
    plain = nn.Module()
    plain.layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
    assert list_wrap_policies(plain) == {"layer": ["layers.0", "layers.1"]}


def test_what_a_forward_keeps_is_counted_once_and_without_parameters() -> None:
    net = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))

    def loss(module: nn.Module, count: int) -> Tensor:
        made: Tensor = module(torch.zeros(count, 8, requires_grad=True)).sum()
        return made

    assert count_activation_bytes(net, loss, 3) == 2 * 3 * 8 * 4  # the inputs of both layers
