#!/bin/bash
#SBATCH -J chunks
#SBATCH -a 0-6:3
#SBATCH -o chunk-%2a.log
#SBATCH -t 5
# Many short runs are packed into few tasks. The last chunk is shorter.
RUNS=8
first=$SLURM_ARRAY_TASK_ID
last=$((first + SLURM_ARRAY_TASK_STEP - 1))
((last < RUNS)) || last=$((RUNS - 1))
for run in $(seq "$first" "$last"); do
    echo "run $run gives $((run * run))"
done
if [ "$SLURM_ARRAY_TASK_ID" -eq "$SLURM_ARRAY_TASK_MAX" ]; then
    echo "last chunk"
fi
