#!/bin/bash
#SBATCH --job-name=samples
#SBATCH --array=1-3%2
#SBATCH --output=logs/%x_%A_%a.out
#SBATCH --time=00:10:00
#SBATCH --mem=100M
# Each task takes one line of a sample sheet.
set -euo pipefail
read -r sample reads < <(sed -n "${SLURM_ARRAY_TASK_ID}p" samples.txt)
echo "task $SLURM_ARRAY_TASK_ID of $SLURM_ARRAY_TASK_COUNT: $sample"
mkdir -p "results/$sample"
srun rev <<<"$reads" >"results/$sample/reversed.txt"
