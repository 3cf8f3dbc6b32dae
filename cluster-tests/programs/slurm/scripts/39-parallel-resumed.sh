#!/bin/bash
#SBATCH --job-name=resume
#SBATCH --cpus-per-task=2
#SBATCH --output=resume.out
#SBATCH --open-mode=append
# A second submission repeats only the commands that have failed. Input b fails until its file exists.
parallel -j "$SLURM_CPUS_PER_TASK" --keep-order --joblog progress.log --resume-failed \
    'test -e {}.in && echo processed {}' ::: a b c
