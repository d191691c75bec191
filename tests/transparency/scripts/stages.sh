# Prepares, trains two stages, and reports. It exits with its argument.
set -euo pipefail
trap 'echo cleaned up >> ledger' EXIT
echo prepared >> ledger
python member.py data
export STAGE=1
torchrun --standalone --nproc-per-node 2 member.py first | tee first.log
STAGE=2 torchrun --standalone member.py second
echo reported >> ledger
exit "$1"
