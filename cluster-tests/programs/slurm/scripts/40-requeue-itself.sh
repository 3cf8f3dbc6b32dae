#!/bin/bash
#SBATCH --job-name=rounds
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=rounds.out
#SBATCH --error=/dev/null
# The job does one round, saves its state, and returns to the queue until the work is done.
round=$(cat state.txt 2>/dev/null || echo 0)
round=$((round + 1))
echo "round $round after ${SLURM_RESTART_COUNT:-0} restarts"
echo "$round" >state.txt
if [ "$round" -lt 3 ]; then
    scontrol requeue "$SLURM_JOB_ID"
    sleep 300
fi
echo "converged"
