#!/bin/bash
#SBATCH --job-name=stages
#SBATCH --nodes=1
#SBATCH --ntasks=4
#SBATCH --time=00:15:00
#SBATCH --output=%x-%j.out
# A serial stage, a parallel one and another serial one, each with its own name in the accounts.
set -e
srun --ntasks=1 --job-name=prepare seq 8 >input.txt
cat >solve.sh <<'END'
#!/bin/bash
awk -v rank="$SLURM_PROCID" -v size="$SLURM_NTASKS" '(NR - 1) % size == rank { sum += $1 } END { print sum }' input.txt
END
chmod +x solve.sh
srun --job-name=solve --output=partial-%t.txt ./solve.sh
srun --ntasks=1 --job-name=collect paste -d + partial-{0..3}.txt
rm input.txt
