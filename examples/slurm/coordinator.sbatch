#!/bin/bash
# The coordinator and the default method's syncer, on the node that the sites' files name:
#     sbatch --nodelist=NODE coordinator.sbatch coordinator.json
#SBATCH --job-name=gossamer-coordinator
#SBATCH --nodes=1 --ntasks=1 --cpus-per-task=4 --mem=32G
#SBATCH --time=24:00:00 --signal=B:USR1@180 --requeue --open-mode=append

gossamer start "$@" &

# Before the time limit: shut down, and queue again. At scancel or preemption: shut down.
trap 'kill $!; wait $! || scontrol requeue "$SLURM_JOB_ID"; exit $?' USR1
trap 'kill $!; wait $!; exit $?' TERM
wait $!
