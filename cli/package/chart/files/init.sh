#!/bin/bash
# Forms the cluster, unless it exists. The file may list other nodes than it was formed with.
until dcache cluster status -o yaml | grep -x 'formed: true' || dcache cluster init --file /etc/dcache/config/cluster.yaml --yes; do
  sleep 2
done
