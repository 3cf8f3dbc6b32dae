#!/bin/bash
#SBATCH --job-name=checked
#SBATCH --ntasks=3
#SBATCH --mem-per-cpu=50
#SBATCH --output=checked.out
#SBATCH --error=/dev/null
# A plain `wait` would hide a failed step, so the script waits for each one.
pids=()
for status in 0 4 0; do
    srun --exact --ntasks=1 sh -c "exit $status" &
    pids+=($!)
done
failures=0
for i in "${!pids[@]}"; do
    wait "${pids[i]}" || { echo "step $i: status $?"; failures=$((failures + 1)); }
done
exit "$failures"
