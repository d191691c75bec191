#!/bin/bash
#SBATCH --nodes=1 --ntasks-per-node=1 --cpus-per-task=2
#SBATCH --time=04:00:00 --signal=TERM@600
#SBATCH --requeue --open-mode=append

srun zrun bash examples/trainer/train.sh outputs/slurm --steps 20000
status=$?

if [ $status = 105 ] && [ ${SLURM_RESTART_COUNT:-0} -lt 20 ]; then
    scontrol requeue $SLURM_JOB_ID
fi
exit $status
