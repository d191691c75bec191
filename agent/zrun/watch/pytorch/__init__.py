"""Hooks on torch itself and on safetensors."""
