# Fine-tune distilgpt2 on two ranks. Needs transformers; downloads the model (350 MB) on first use.
#   ./zrun launch examples/finetune/job.yaml
name: finetune
nproc_per_node: 2
run: finetune.py
checkpoint: {every: 20 steps, keep: {last: 2}}
watchdog:
  patience: 1m  # the default waits 10 min for a rank that stalls in the script
