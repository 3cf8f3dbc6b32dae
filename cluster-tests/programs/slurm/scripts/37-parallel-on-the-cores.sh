#!/bin/bash
#SBATCH --job-name=compress
#SBATCH --cpus-per-task=3
#SBATCH --output=compress.out
# GNU parallel runs as many commands at once as the job has cores.
process() {
    echo "$1 at $2 K"
}
export -f process
parallel --jobs "$SLURM_CPUS_PER_TASK" --keep-order process ::: argon neon ::: 100 300
seq 1000 | parallel --jobs "$SLURM_CPUS_PER_TASK" --keep-order --pipe -N 400 wc -l
