#!/usr/bin/env bash
# Simulate several hosts with slow links on one Linux machine, with network namespaces. This needs root.
# Usage: launch/limited-hosts.sh HOSTS MBIT fedsim-arguments...      Example: 3 50 run scenario.yaml --folder out
# MBIT is the speed of every host's connection. A list gives each pair of hosts a separate link instead, in the order
# 0-1, 0-2, ..., 1-2, ...: for three hosts, 50,10,20.
# If the first of the arguments is a Python file, the hosts run this script instead of fedsim.
set -euo pipefail
hosts=$1 rate=$2
shift 2
IFS=, read -ra rates <<<"$rate"
if ((${#rates[@]} > 1 && ${#rates[@]} != hosts * (hosts - 1) / 2)); then
  echo "got ${#rates[@]} speeds for $hosts hosts. Give one speed, or one for each pair of hosts" >&2
  exit 2
fi
name=fsim$$
clean() { for i in $(seq 0 $((hosts - 1))); do ip netns del "$name-$i" 2>/dev/null || true; done; ip link del "$name" 2>/dev/null || true; }
trap clean EXIT
# Use the usual congestion control of Linux. BBR shares a link unevenly, so that rounds take up to twice as long.
route() { ip -n "$name-$1" route replace "$2" dev "$3" src "10.77.0.$(($1 + 1))" congctl "${CONGESTION:-cubic}"; }
limit() { ip netns exec "$name-$1" tc qdisc add dev "$2" root tbf rate "${3}mbit" burst 64kb latency 400ms; }
ip link add "$name" type bridge
ip link set "$name" up
for i in $(seq 0 $((hosts - 1))); do
  ip netns add "$name-$i"
  ip link add "$name$i" type veth peer name eth0 netns "$name-$i"
  ip link set "$name$i" master "$name" up
  ip -n "$name-$i" addr add "10.77.0.$((i + 1))/24" dev eth0
  ip -n "$name-$i" link set eth0 up
  ip -n "$name-$i" link set lo up
  route "$i" 10.77.0.0/24 eth0
  if ((${#rates[@]} == 1)); then
    # Limit both directions: what the host sends, and what it receives.
    limit "$i" eth0 "$rate"
    tc qdisc add dev "$name$i" root tbf rate "${rate}mbit" burst 64kb latency 400ms
  fi
done
pair=0
for ((i = 0; i < hosts && ${#rates[@]} > 1; i++)); do
  for ((j = i + 1; j < hosts; j++, pair++)); do
    ip -n "$name-$i" link add "to$j" type veth peer name "to$i" netns "$name-$j"
    for ends in "$i $j" "$j $i"; do
      read -r from to <<<"$ends"
      ip -n "$name-$from" link set "to$to" up
      route "$from" "10.77.0.$((to + 1))/32" "to$to"
      limit "$from" "to$to" "${rates[pair]}"
    done
  done
done
echo "$hosts hosts, $rate Mbit/s each way: $*"
python=${PYTHON:-python}
program=(-m fedsim --)
[[ $1 == *.py ]] && program=()
pids=()
set -x
for i in $(seq 0 $((hosts - 1))); do
  ip netns exec "$name-$i" env OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0 "$python" -m torch.distributed.run \
    --nnodes "$hosts" --node-rank "$i" --nproc-per-node 1 --master-addr 10.77.0.1 --master-port 29577 \
    --local-addr "10.77.0.$((i + 1))" "${program[@]}" "$@" &
  pids+=($!)
done
for pid in "${pids[@]}"; do wait "$pid"; done
