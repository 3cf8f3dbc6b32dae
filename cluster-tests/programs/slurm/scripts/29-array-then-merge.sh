#!/bin/bash
#SBATCH --job-name=driver
#SBATCH --output=driver.log
#SBATCH --time=5
# A driver submits an array, a merge that needs all of its tasks, and a clean-up that runs in any case.
set -e
cat >part.sh <<'END'
#!/bin/bash
seq "$((SLURM_ARRAY_TASK_ID * 10))" "$((SLURM_ARRAY_TASK_ID * 10 + 1))" >"part.$SLURM_ARRAY_TASK_ID"
END
parts=$(sbatch --parsable --job-name=part --array=1-3 --output=/dev/null part.sh)
merge=$(sbatch --parsable --job-name=merge --dependency="afterok:$parts" --output=merged.txt --wrap 'cat part.[0-9]')
sbatch --quiet --job-name=clean --dependency="afterany:$merge" --output=/dev/null --wrap 'rm part.[0-9]'
echo "pipeline submitted"
