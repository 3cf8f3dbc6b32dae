#!/bin/bash
#SBATCH --job-name=coupled
#SBATCH --ntasks=4
#SBATCH --output=coupled.out
# One step runs different programs in its ranks.
cat >ranks.conf <<'END'
# rank  program  arguments
0       echo     coordinator
1-3     echo     worker %o is rank %t
END
srun --label --multi-prog ranks.conf | sort
rm ranks.conf
