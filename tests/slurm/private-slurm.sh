#!/usr/bin/env bash
# Run a command on the login node of a private Slurm with two hosts: tests/slurm/private-slurm.sh COMMAND ...
# This needs root, and Debian after `apt-get update`. The packages are only unpacked. All mounts, networks and processes
# belong to namespaces that end with the command, so the machine stays as it is.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
if (($$ != 1)) || [[ -z "${FEDSIM_PRIVATE_SLURM:-}" ]]; then
  ((EUID == 0)) || { echo "A private Slurm needs namespaces. Run this command as root." >&2 && exit 1; }
  folder=$(mktemp -d)
  trap 'rm -rf "$folder"' EXIT
  mkdir -p "$folder/debs/partial" "$folder/root/usr"
  apt-get install -qq --download-only --no-install-recommends -o Dir::Cache::archives="$folder/debs" \
    -o APT::Sandbox::User=root slurmctld slurmd slurm-client slurmdbd munge mariadb-{server,client}-core libpmix-dev
  find "$folder/debs" -name '*.deb' -exec dpkg-deb --extract {} "$folder/root" \;
  for daemon in "$folder"/root/usr/sbin/*-wlm; do # an installation would give them their usual names
    [[ ! -e $daemon ]] || ln "$daemon" "${daemon%-wlm}"
  done
  FEDSIM_PRIVATE_SLURM=$folder unshare --mount --net --uts --ipc --pid --mount-proc --kill-child "$0" "$@"
  exit
fi

unset "${!SLURM_@}" "${!SBATCH_@}"
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/{etc,work,munge,mysqld,slurm/{state,a,b}}
mount -t overlay overlay -o "lowerdir=$FEDSIM_PRIVATE_SLURM/root/usr:/usr" /usr
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
rm -f /etc/hosts # a symbolic link could lead out of the overlay
printf '%s\n' "127.0.0.1 localhost" "10.98.0.1 login" "10.98.0.2 a" "10.98.0.3 b" > /etc/hosts
hostname login
ip link set lo up
ip link add switch up type bridge
ip addr add 10.98.0.1/24 dev switch

export SLURM_CONF=/run/slurm/slurm.conf
cat > $SLURM_CONF << END
ClusterName=private
SlurmctldHost=login
SlurmUser=root
StateSaveLocation=/run/slurm/state
SlurmdSpoolDir=/run/slurm/%n
TmpFS=/run/slurm/%n
SlurmdPidFile=/run/slurm/%n.pid
SlurmdLogFile=/run/slurm/%n.log
SlurmctldLogFile=/run/slurm/controller.log
# These plugins need no cgroups.
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
SlurmdParameters=config_overrides
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=2
# A requeued job waits until its credentials have expired.
AuthInfo=cred_expire=20
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageEnforce=limits
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=a,b CPUs=2
PartitionName=usual Nodes=ALL Default=YES GraceTime=60
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
END
# The hosts do not see the cgroups of the machine, so slurmd cannot detect their version.
echo CgroupPlugin=cgroup/v1 > /run/slurm/cgroup.conf
install -m 600 /dev/stdin /run/slurm/slurmdbd.conf << END
DbdHost=localhost
SlurmUser=root
LogFile=/run/slurm/accounting.log
StorageType=accounting_storage/mysql
StorageUser=root
END

await() {
  for _ in {1..120}; do
    "$@" &> /run/slurm/await.log && return
    sleep 0.5
  done
  tail /run/slurm/*.log >&2
  echo "The private Slurm has not started: $*" >&2
  exit 1
}
mungekey --keyfile /run/munge/key
munged --key-file /run/munge/key --log-file /run/slurm/munge.log --seed-file /run/munge/seed
database=(--no-defaults --user=root --datadir=/run/database --innodb-log-file-size=16M)
mariadb-install-db "${database[@]}" --force --skip-test-db > /run/slurm/database.log
mariadbd "${database[@]}" --skip-networking &> /run/slurm/database.log &
await test -S /run/mysqld/mysqld.sock
slurmdbd
await sacctmgr --immediate add cluster private
slurmctld
for host in a b; do
  ip netns add $host
  ip link add to-$host up master switch type veth peer name eth0 netns $host
  ip -n $host addr add "$(grep " $host$" /etc/hosts | cut -d ' ' -f 1)/24" dev eth0
  ip -n $host link set eth0 up
  ip -n $host link set lo up
  ip netns exec $host unshare --uts sh -c "hostname $host && slurmd"
done
await srun --immediate=5 --nodes 2 true
"$@"
