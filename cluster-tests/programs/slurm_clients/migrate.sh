#!/bin/sh
# Usage, inside a job: sh migrate.sh NODE
# Migrates all processes of the job to NODE, and prints the nodes at which they have arrived.
set -eu
moves=$(homing move --json --job "$SLURM_JOB_ID" "$1")
echo "$moves" | sed 's/.*"to":"\([^"]*\)".*/\1/' | sort -u
