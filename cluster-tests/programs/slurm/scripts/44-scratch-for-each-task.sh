#!/bin/bash
#SBATCH --job-name=private
#SBATCH --array=1-3
#SBATCH --output=private_%a.out
# The tasks use the same file names, and must not see each other's files.
work=${SLURM_TMPDIR:-${TMPDIR:-/tmp}/$USER.$SLURM_JOB_ID}
mkdir -p "$work"
trap 'rm -rf "${work:?}"/*' EXIT
export TMPDIR=$work
echo "task $SLURM_ARRAY_TASK_ID" >>"$work/owner"
seq "$SLURM_ARRAY_TASK_ID" | sort -rn -T "$TMPDIR" -o "$work/sorted"
sleep 0.3
cat "$work/owner"
srun paste -s "$work/sorted"
