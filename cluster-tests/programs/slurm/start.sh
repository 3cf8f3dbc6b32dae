#!/bin/bash
# Usage: start.sh DIRECTORY CORES GPUS
# Starts a Slurm of one node with accounting, from the files that unpack.sh put into DIRECTORY. It changes /usr and /etc,
# so it runs only as root on a lab node.
set -euo pipefail
[[ -d /run/lab ]] || { echo "this is not a lab node" >&2; exit 1; }

wait_until() {
    timeout 90 sh -c "until $1; do sleep 0.1; done" >/dev/null 2>&1 && return
    echo "timed out waiting for: $1" >&2
    tail -n 20 /var/log/{mariadb,slurm*}.log >&2
    return 1
}

host=$(hostname)
mount -t overlay -o "lowerdir=$1:/usr" slurm /usr
mkdir -p /etc/{munge,slurm} /run/{munge,mysqld} /var/{lib,log}/munge /var/spool/slurm{ctld,d}
ln -sfT /run /var/run
echo "127.0.0.1 localhost $host" >/etc/hosts
# For --export=NONE, slurmd reads the login environment with su(1), which refuses a user without this entry.
echo 'worker:*:::::::' >>/etc/shadow

mungekey --create
munged --force

database=(--no-defaults --user=root --datadir=/var/lib/slurm-database)
mariadb-install-db "${database[@]}" --skip-test-db >/var/log/mariadb.log 2>&1
setsid mariadbd "${database[@]}" --bind-address=127.0.0.1 </dev/null >>/var/log/mariadb.log 2>&1 &
wait_until "mariadb --no-defaults -e ''"
mariadb --no-defaults -e 'create user slurm@localhost; grant all on slurm_acct_db.* to slurm@localhost'

install -m 600 /dev/stdin /etc/slurm/slurmdbd.conf <<END
DbdHost=localhost
SlurmUser=root
StorageType=accounting_storage/mysql
StorageUser=slurm
LogFile=/var/log/slurmdbd.log
END
# Without batch_sched_delay=0, Slurm would wait up to three seconds before it starts a job.
cat >/etc/slurm/slurm.conf <<END
ClusterName=lab
FirstJobId=7001
SlurmctldHost=$host
SlurmUser=root
StateSaveLocation=/var/spool/slurmctld
SlurmdSpoolDir=/var/spool/slurmd
SlurmctldLogFile=/var/log/slurmctld.log
SlurmdLogFile=/var/log/slurmd.log
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=100
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0
AccountingStorageType=accounting_storage/slurmdbd
AccountingStoreFlags=job_comment
AccountingStorageTRES=gres/gpu
GresTypes=gpu
NodeName=$host CPUs=$2 RealMemory=4000 Gres=gpu:$3
PartitionName=main Nodes=ALL Default=YES State=UP
END
for ((gpu = 0; gpu < $3; gpu++)); do
    mknod "/dev/fakegpu$gpu" c 1 $((3 + 2 * gpu))
    echo "Name=gpu File=/dev/fakegpu$gpu"
done >/etc/slurm/gres.conf
echo CgroupPlugin=cgroup/v1 >/etc/slurm/cgroup.conf

slurmdbd
wait_until 'sacctmgr -n list cluster'
slurmctld
slurmd
wait_until 'sinfo -h | grep idle'
