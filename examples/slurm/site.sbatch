#!/bin/bash
# One site of several nodes:  sbatch site.sbatch site-1.json train.py [ARGUMENT ...]
# Eight such sites:           sbatch --array=0-7 site.sbatch site.json train.py [ARGUMENT ...]
#SBATCH --job-name=gossamer-site
#SBATCH --nodes=2 --ntasks-per-node=1 --gpus-per-node=8 --cpus-per-task=32 --mem=256G
#SBATCH --time=24:00:00 --signal=B:USR1@180 --requeue --open-mode=append

first_node=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
port=$((20000 + SLURM_JOB_ID % 10000))  # jobs may share a node
task=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}  # not the whole array
export GOSSAMER_GRACE=90s TORCH_ELASTIC_SHUTDOWN_TIMEOUT=90  # to end the round and save

gossamer start "$1" -- \
    srun --cpus-per-task "$SLURM_CPUS_PER_TASK" --kill-on-bad-exit \
    torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
    --rdzv-backend c10d --rdzv-endpoint "$first_node:$port" --rdzv-id "$SLURM_JOB_ID" "${@:2}" &

# Before the time limit: save, and queue again. At scancel or preemption: save.
trap 'kill $!; wait $! || scontrol requeue "${task:-$SLURM_JOB_ID}"; exit $?' USR1
trap 'kill $!; wait $!; exit $?' TERM
wait $!
