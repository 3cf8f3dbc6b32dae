#!/bin/bash
#SBATCH --job-name=grid
#SBATCH --array=0-3
#SBATCH --cpus-per-task=2
#SBATCH --mem-per-cpu=50M
#SBATCH --output=grid_%a.out
#SBATCH --error=grid_%a.err
# A sweep over two parameters, in which one combination fails.
rates=(0.1 0.01)
sizes=(16 32)
rate=${rates[SLURM_ARRAY_TASK_ID / ${#sizes[@]}]}
size=${sizes[SLURM_ARRAY_TASK_ID % ${#sizes[@]}]}
export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}
if [[ $rate == 0.1 && $size == 32 ]]; then
    echo "diverged" >&2
    exit 2
fi
echo "rate=$rate size=$size threads=$OMP_NUM_THREADS"
