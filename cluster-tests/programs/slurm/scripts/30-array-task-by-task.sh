#!/bin/bash
#SBATCH --job-name=align
#SBATCH --array=1-3
#SBATCH --output=align_%a.log
# The first task submits the next stage, each of whose tasks follows the task with its own index. One input is damaged.
if [ "$SLURM_ARRAY_TASK_ID" = "$SLURM_ARRAY_TASK_MIN" ]; then
    sbatch --quiet --job-name=count --array=1-3 --output=count_%a.log \
        --dependency="aftercorr:$SLURM_ARRAY_JOB_ID" --kill-on-invalid-dep=yes <<'END'
#!/bin/bash
wc -l <"aligned_$SLURM_ARRAY_TASK_ID.txt"
END
fi
if [ "$SLURM_ARRAY_TASK_ID" = 2 ]; then
    echo "damaged input"
    exit 1
fi
seq "$SLURM_ARRAY_TASK_ID" >"aligned_$SLURM_ARRAY_TASK_ID.txt"
