#!/bin/bash
# Completes a change in the number of nodes, then applies the declared namespaces, users and settings.
set -euo pipefail

# Repeats a command while the cluster is unreachable (4), slow (5) or busy (7). The Job's deadline limits the wait.
retry() {
  until "$@"; do
    local code=$?
    [[ $code == [457] ]] || return "$code"
    sleep 2
  done
}

# Lists the members, once all pods have joined.
members() {
  local nodes
  nodes=$(dcache node list -o name) || return
  for ((ordinal = 0; ordinal < REPLICAS; ordinal++)); do
    grep -qx "$NAME-$ordinal" <<<"$nodes" || { echo "waiting for $NAME-$ordinal to join" >&2; return 7; }
  done
  echo "$nodes"
}

nodes=$(retry members)
for node in $nodes; do
  [[ $node =~ ^$NAME-([0-9]+)$ && ${BASH_REMATCH[1]} -ge $REPLICAS ]] || continue
  # This is refused while the node runs, and if it would lose keys.
  retry dcache cluster forget "$node" --yes
done
retry dcache cluster add --yes
retry dcache cluster replicas "$REPLICAS_PER_PARTITION" --yes
retry dcache apply --file /etc/dcache/config/declared.yaml --prune --owner helm --yes
