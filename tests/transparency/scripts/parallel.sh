# Two launches at once. Each is held until the other has begun.
touch ../hold-left ../hold-right
torchrun --standalone member.py left > left.log & left=$!
torchrun --standalone member.py right > right.log & right=$!
until [ -e ../waiting-left ] && [ -e ../waiting-right ]; do sleep 0.05; done
rm ../hold-right; wait $right; echo "right: $?"
rm ../hold-left; wait $left; echo "left: $?"
