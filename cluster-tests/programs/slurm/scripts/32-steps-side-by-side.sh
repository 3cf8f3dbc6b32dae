#!/bin/bash
#SBATCH --job-name=farm
#SBATCH --ntasks=2
#SBATCH --cpus-per-task=2
#SBATCH --mem-per-cpu=50M
#SBATCH --output=farm.out
#SBATCH --error=/dev/null
# There are more steps than fit at once, so srun holds some back. Each step takes one of two slots to prove that.
cat >case.sh <<'END'
#!/bin/bash
for slot in a b none; do mkdir "slot.$slot" 2>/dev/null && break; done
sleep 0.2
[ "$slot" = none ] && echo "too many steps at once"
echo "case $1 on $SLURM_CPUS_PER_TASK cores"
rmdir "slot.$slot"
END
for case in 1 2 3 4; do
    srun --exclusive -N1 -n1 -c"$SLURM_CPUS_PER_TASK" --output="case-$case.out" bash case.sh "$case" &
done
wait
echo "all cases done"
