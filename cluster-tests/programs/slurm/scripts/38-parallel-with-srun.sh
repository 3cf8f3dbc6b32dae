#!/bin/bash
#SBATCH --job-name=tasks
#SBATCH --ntasks=2
#SBATCH --mem-per-cpu=50M
#SBATCH --output=tasks.out
#SBATCH --error=/dev/null
# GNU parallel starts a step for each input, and its log shows which have failed.
cat >task.sh <<'END'
#!/bin/bash
echo "input $1 in a step of $SLURM_STEP_NUM_TASKS"
[ "$1" != 3 ]
END
step="srun --exclusive --nodes=1 --ntasks=1"
parallel --delay 0.05 -j "$SLURM_NTASKS" --joblog tasks.log "$step bash task.sh {} >task-{}.txt" ::: 1 2 3 4
echo "failed: $?"
awk 'NR > 1 { print "input", $1, "status", $7 }' tasks.log | sort
rm tasks.log
