#!/bin/bash
#SBATCH --job-name=stage
#SBATCH --ntasks=2
#SBATCH --output=stage.out
# The job copies its input to the node's disk, works there, and copies the results back.
set -euo pipefail
scratch=${SLURM_TMPDIR:-$(mktemp -d)}
cp "$SLURM_SUBMIT_DIR/input.dat" "$scratch"
cd "$scratch"
cat >work.sh <<'END'
#!/bin/bash
sed -n "$((SLURM_PROCID + 1))p" input.dat | tr a-z A-Z >"out.$SLURM_PROCID.dat"
END
chmod +x work.sh
srun ./work.sh
tar -cf results.tar out.*.dat
tar -xvf results.tar -C "$SLURM_SUBMIT_DIR"
rm -f ./*.dat ./*.tar work.sh
