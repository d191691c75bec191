#!/bin/bash
#SBATCH --nodes=1 --ntasks-per-node=1 --cpus-per-task=2
#SBATCH --time=04:00:00 --signal=TERM@600
#SBATCH --requeue --open-mode=append

export MASTER_ADDR=$(hostname)
export SLURM_KILL_BAD_EXIT=0 SLURM_OOM_KILL_STEP=0
export ZRUN_EXIT_DIR=$(mktemp -d "$PWD/.zrun-exit-XXXXXX")
trap 'cancelled=yes' TERM

srun zrun bash examples/trainer/train.sh outputs/slurm --steps 20000
status=$?
[ $status = 1 ] && status=$(sort -n "${ZRUN_EXIT_DIR:?}"/* | tail -1)
rm -r "$ZRUN_EXIT_DIR"

if [ "$status" = 105 ] && [ -z "$cancelled" ] && [ ${SLURM_RESTART_COUNT:-0} -lt 20 ]; then
    scontrol requeue ${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
fi
exit ${status:-1}
