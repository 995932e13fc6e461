"""Loads a model through the version cache, as a server would: `python load_model.py GROUP/NAME[@N]`.

It prints the directory, waits for a line on stdin, and then reads all tensors and prints the last weight.
"""

import sys

from check_weights import float_tensors

import trimaran

directory = trimaran.cached_path(sys.argv[1])
print(directory, flush=True)
sys.stdin.readline()
*_, (_, values) = float_tensors(bytearray((directory / "model.safetensors").read_bytes()))
print(values[-1])
