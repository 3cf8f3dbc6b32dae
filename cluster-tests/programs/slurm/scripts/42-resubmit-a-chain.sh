#!/bin/bash
#SBATCH --job-name=segment
#SBATCH --output=segments.log
#SBATCH --open-mode=append
#SBATCH --time=10
# A long simulation is a chain of jobs. Each submits its successor first, in case it runs out of time.
: "${SEGMENT:=1}"
if [ "$SEGMENT" -lt 3 ]; then
    sbatch --quiet --dependency="afterok:$SLURM_JOB_ID" --export="ALL,SEGMENT=$((SEGMENT + 1))" "$0"
fi
previous=$(cat restart.txt 2>/dev/null || echo 0)
srun echo $((previous + 500)) >restart.txt
echo "segment $SEGMENT ends at $(cat restart.txt) ps"
