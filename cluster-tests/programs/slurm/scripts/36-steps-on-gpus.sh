#!/bin/bash
#SBATCH --job-name=train
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=2
#SBATCH --gres=gpu:2
#SBATCH --mem=200M
#SBATCH --output=%x.out
# A launcher for data-parallel training, with one rank for each GPU.
MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_ADDR
export WORLD_SIZE=$((SLURM_NNODES * SLURM_NTASKS_PER_NODE))
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
cat >train.sh <<'END'
#!/bin/bash
echo "rank $SLURM_PROCID of $WORLD_SIZE at $MASTER_ADDR: device $SLURM_LOCALID of $CUDA_VISIBLE_DEVICES, $SLURM_CPUS_PER_TASK cores"
END
srun --kill-on-bad-exit=1 --wait=60 --unbuffered bash train.sh | sort
