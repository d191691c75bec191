"""Uses the terminal: both streams in turn, its size, a prompt, a password, and Ctrl-C."""

import getpass
import os
import sys
import time
from pathlib import Path

print("terminals:", *(stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)))
for number in range(200):
    print(f"\r{number}", end="", file=sys.stderr if number % 2 else sys.stdout)
print("\ncolumns:", os.get_terminal_size().columns)
print("hello,", input("name? "))
while os.get_terminal_size().columns != 90:
    time.sleep(0.01)
print("length:", len(getpass.getpass("password? ")))
try:
    print("training")
    while True:
        time.sleep(0.01)
except KeyboardInterrupt:
    Path("interrupted.pt").write_text("weights")
