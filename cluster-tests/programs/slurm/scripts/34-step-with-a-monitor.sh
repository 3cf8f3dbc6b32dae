#!/bin/bash
#SBATCH --job-name=watched
#SBATCH --ntasks=2
#SBATCH --output=watched.out
#SBATCH --error=/dev/null
# A monitor shares the cores of the real work, and is stopped after it.
srun --overlap --ntasks=1 sh -c 'echo monitoring >monitor.log; exec sleep 300' &
monitor=$!
until [ -s monitor.log ]; do sleep 0.1; done
srun --label echo computed | sort
kill "$monitor"
wait "$monitor"
echo "monitor stopped"
