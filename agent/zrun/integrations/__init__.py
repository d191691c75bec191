"""The adapters for training frameworks. Each hooks its framework when the script imports that.

hf/, lightning/               report the steps, resume the training, and have zrun save its state
accelerate/                   `Resumable`, which a script that uses Accelerate calls itself
torchtitan.py, megatron.py    report the steps; their `*_saves.py` have the program save when zrun asks
deepspeed.py                  reports the steps of a DeepSpeed engine
lerobot.py                    gives a restart of `lerobot-train` its checkpoint
ultralytics/                  has the library resume an interrupted training
logged.py                     records the values that a framework logs
bad_losses.py, bad_steps.py   detect and skip the bad steps of Trainer and Lightning
"""
