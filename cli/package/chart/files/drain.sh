#!/bin/bash
# Drains the nodes that an upgrade is about to delete. If this fails, Helm changes nothing.
set -euo pipefail

# This runs before Helm creates a Secret that is new in this upgrade.
[ -e "${DCACHE_PASSWORD_FILE:-}" ] || unset DCACHE_USER DCACHE_PASSWORD_FILE

if ! nodes=$(dcache node list -o name); then
  # An upgrade that deletes no pod may be the fix for a broken cluster. The first lookup shows that DNS works.
  if getent hosts kubernetes.default.svc && ! getent hosts "$NAME-$REPLICAS.$DOMAIN"; then
    exit 0
  fi
  echo "cannot scale down, because the cluster is unreachable" >&2
  exit 1
fi

leaving=() voters=0
for node in $nodes; do
  [[ $node =~ ^$NAME-([0-9]+)$ && ${BASH_REMATCH[1]} -ge $REPLICAS ]] || continue
  leaving+=("$node")
  status=$(dcache node show "$node" -o yaml)
  [[ $status != *$'\nvoter: true'* ]] || voters=$((voters + 1))
done
if [ "$voters" -gt 1 ]; then
  echo "deleting $voters voters at once could lose the quorum; lower replicas by one at a time" >&2
  exit 1
fi
for node in "${leaving[@]}"; do
  dcache cluster drain "$node" --yes
done
