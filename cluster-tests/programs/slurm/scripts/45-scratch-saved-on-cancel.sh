#!/bin/bash
#SBATCH --job-name=rescue
#SBATCH --output=rescue.out
#SBATCH --error=/dev/null
# If the job is cancelled or runs out of time, a trap copies what it has so far from the scratch directory.
scratch=${SLURM_TMPDIR:-/tmp/$USER/$SLURM_JOB_ID}
mkdir -p "$scratch/run" && cd "$scratch/run" || exit 1
copy_back() {
    trap '' TERM
    cp trajectory.txt "$SLURM_SUBMIT_DIR/" && echo "copied back"
    cd "$SLURM_SUBMIT_DIR" && rm -rf "$scratch/run"
}
trap copy_back EXIT
trap 'exit 1' TERM
srun sh -c 'seq 2 >trajectory.txt; echo simulating; exec sleep 300' &
wait
