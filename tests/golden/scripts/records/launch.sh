#!/bin/sh
torchrun --standalone --nproc-per-node 2 paths.py
