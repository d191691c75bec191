# Two launches. The second is preempted if the file `preempt` exists.
set -e
export LORA_RANK=8
torchrun --standalone --nproc-per-node 1 prepare.py
config=$(mktemp -p ../tmp --suffix=.json)
echo '{"framework": "trainer"}' > "$config"
torchrun --standalone --nproc-per-node 1 tune.py "$config"
