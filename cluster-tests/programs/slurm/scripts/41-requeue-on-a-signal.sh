#!/bin/bash
#SBATCH --job-name=long
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=long.out
#SBATCH --error=/dev/null
# Before its time limit, the job writes a checkpoint and requeues itself while its step still runs.
on_warning() {
    echo "saving"
    echo "iteration 40" >checkpoint.txt
    scontrol requeue "$SLURM_JOB_ID"
}
trap on_warning USR1

if [ -f checkpoint.txt ]; then
    srun echo "resuming from $(cat checkpoint.txt)"
    exit
fi
srun sh -c 'echo "starting afresh"; exec sleep 300' &
wait
wait
