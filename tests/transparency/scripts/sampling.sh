# Each line must draw other samples, with or without a launcher.
set -e
for shard in 0 1; do
    python sample.py "shard-$shard"
    torchrun --standalone --local-addr 127.0.0.1 sample.py "shard-launched-$shard"
done
