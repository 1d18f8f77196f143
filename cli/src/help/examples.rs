//! Usage examples for each command's `--help` and man page. A test checks that every example parses.

/// A command line and its description.
pub type Example = (&'static str, &'static str);

/// The examples for each command, keyed by the command line after `dcache`.
pub const EXAMPLES: &[(&str, &[Example])] = &[
    (
        "get",
        &[
            ("dcache get greeting", "print the value, plus a newline on a terminal"),
            ("dcache get img:1 > logo.png", "write a binary value to a file or pipe unchanged"),
            ("dcache get nosuch --default none", "print a default instead of exiting with code 3"),
            ("dcache get greeting -o json", "include the TTL and the node"),
        ],
    ),
    (
        "mget",
        &[
            ("dcache mget a b c -o json", "print each key with its value"),
            ("dcache mget a b --null | xargs -0 -n 1 echo", "print only the values, each followed by NUL"),
        ],
    ),
    (
        "set",
        &[
            ("dcache set greeting hello --ttl 10m", "cache a value for ten minutes"),
            ("dcache set img:1 - < logo.png", "read the value from stdin"),
            ("dcache set lock:job 1 --if-absent --ttl 30s", "exit with code 7 if the lock is already held"),
            ("dcache set page:7 '<html>' --tag product:42 --tag user:7", "invalidating either tag removes the key"),
        ],
    ),
    (
        "del",
        &[
            ("dcache del greeting img:1", "delete two keys"),
            ("dcache del --pattern 'tmp:*' --dry-run", "count the keys that would be deleted"),
            ("dcache del --pattern 'tmp:*' --limit 500 --yes", "delete up to 500 keys without confirmation"),
        ],
    ),
    (
        "invalidate",
        &[
            ("dcache invalidate --tag product:42", "invalidate every key with this tag"),
            ("dcache invalidate --prefix page:", "invalidate every key with this prefix"),
            ("dcache invalidate page:7 page:8", "invalidate two keys"),
        ],
    ),
    (
        "exists",
        &[
            ("dcache exists greeting && echo there", "exit with code 0 if the key exists, or 3 if not"),
            ("dcache exists a b c -o json", "exit with code 9 if only some of the keys exist"),
        ],
    ),
    (
        "ttl",
        &[
            ("dcache ttl greeting", "print the TTL, such as 9m41s, or none"),
            ("dcache ttl greeting --set 1h", "expire the key in one hour"),
            ("dcache ttl greeting --clear", "remove the TTL"),
        ],
    ),
    (
        "incr",
        &[
            ("dcache incr visits", "add 1 and print the new value"),
            ("dcache incr stock --by -3", "subtract 3"),
            ("dcache incr rate:10.0.0.1 --ttl 1m", "keep a counter that resets every minute"),
        ],
    ),
    (
        "scan",
        &[
            ("dcache scan 'user:*' --limit 10", "list some keys and a cursor to resume from"),
            ("dcache scan -o name | sort", "print only the keys, without a header"),
            ("dcache scan --with size,ttl,node", "include each key's size, TTL and node"),
            ("dcache scan 'tmp:*' --null | xargs -0 -n 500 dcache del", "pass keys safely to another command"),
        ],
    ),
    (
        "exec",
        &[
            ("dcache exec HSET user:1 name Ada", "run any Redis command"),
            ("dcache exec HGETALL user:1 -o json", "print the reply as JSON"),
            ("dcache exec SUBSCRIBE news", "print messages until Ctrl-C"),
        ],
    ),
    (
        "import",
        &[
            ("dcache import dump.rdb", "import keys and TTLs; resumes if interrupted"),
            (
                "dcache import dump.rdb --database 3=0 --match 'user:*'",
                "import matching keys from database 3 into database 0",
            ),
            ("dcache import redis://old:6379 --check", "list what a running server uses that dcache lacks"),
            ("dcache import users.csv", "import CSV with key and value columns, or JSON lines"),
        ],
    ),
    (
        "export",
        &[
            ("dcache export --rdb dump.rdb", "export all keys for Redis 7 and later"),
            ("dcache export --rdb dump.rdb --for valkey --data-dir data", "export a stopped node's keys for Valkey"),
            ("dcache export --ndjson - | jq -r .key", "write one JSON object per line"),
            (
                "dcache export --rdb carts.rdb --namespace carts --version 9",
                "export one namespace in a format that Redis 5 and 6 can also load",
            ),
        ],
    ),
    (
        "node start",
        &[
            ("dcache node start", "start a local node with the default configuration"),
            ("dcache node start --redis-conf redis.conf", "start with the configuration and keys of Redis"),
            ("dcache node start -f node.yaml --check", "validate the configuration file"),
            (
                "dcache node start --join 10.0.1.12:7402 --bind 10.0.1.11 --cluster-secret-file secret",
                "join an existing cluster",
            ),
        ],
    ),
    (
        "node check-config",
        &[
            ("dcache node check-config", "validate /etc/dcache/node.yaml"),
            ("dcache node check-config -f node.yaml", "validate another file"),
        ],
    ),
    (
        "node reload",
        &[
            ("dcache node reload", "reload all nodes after renewing their certificates"),
            ("dcache node reload n2", "reload one node"),
        ],
    ),
    (
        "node list",
        &[
            ("dcache node list -o wide", "include ids and all addresses"),
            ("dcache node list --columns NAME,GATEWAY", "show only two columns"),
        ],
    ),
    (
        "node show",
        &[("dcache node show n1", "show the details of one node"), ("dcache node show n1 -o json", "print as JSON")],
    ),
    (
        "node logs",
        &[
            ("dcache node logs", "show recent lines from all nodes, without SSH"),
            ("dcache node logs n2 --follow", "follow one node's log"),
            ("dcache node logs --level warn --since 1h", "show warnings and errors from the last hour"),
        ],
    ),
    (
        "node log-level",
        &[
            ("dcache node log-level", "show each node's current level"),
            ("dcache node log-level debug --node n2", "enable debug logging on one node for ten minutes"),
            ("dcache node log-level default", "restore the startup level now"),
        ],
    ),
    (
        "node discard-files",
        &[
            ("dcache node discard-files n2 --dry-run", "show why the node cannot read its files"),
            ("dcache node discard-files n2", "give the files up, for example because their key is lost"),
        ],
    ),
    (
        "cluster init",
        &[
            ("dcache cluster init --local 3", "run three nodes in the foreground until Ctrl-C"),
            ("dcache cluster init --local 3 --detach", "run in the background; to stop: dcache cluster stop"),
            ("dcache cluster init -f cluster.yaml", "create a cluster from running nodes"),
            ("dcache cluster init -f cluster.yaml --dry-run", "show only the plan"),
        ],
    ),
    (
        "cluster status",
        &[
            ("dcache cluster status", "show health, nodes and findings"),
            ("dcache cluster status --check -q && echo healthy", "exit with code 8 if the cluster is unhealthy"),
            ("dcache cluster status -o wide", "include slots and addresses"),
            ("dcache cluster status --watch 5s", "refresh every five seconds"),
        ],
    ),
    (
        "cluster add",
        &[
            ("dcache cluster add cache-d1 --dry-run", "show what would move to the node"),
            ("dcache cluster add cache-d1 cache-d2", "assign partitions to both nodes"),
            ("dcache cluster add --yes", "add all newly joined nodes without confirmation"),
            ("dcache cluster add --local 2", "start two more nodes for a local cluster, and add them"),
        ],
    ),
    (
        "cluster drain",
        &[
            ("dcache cluster drain cache-b2 --dry-run", "show the moves and the resulting memory usage"),
            ("dcache cluster drain cache-b2 --rate 20MiB/s", "limit the transfer rate"),
            ("dcache cluster drain cache-b2 --yes --no-wait", "print the operation id without waiting"),
        ],
    ),
    (
        "cluster undrain",
        &[
            ("dcache cluster undrain cache-b2", "allow partitions on the node again; moves no data"),
            ("dcache cluster undrain cache-b2 --dry-run", "show what would change"),
        ],
    ),
    (
        "cluster remove",
        &[
            ("dcache cluster remove cache-b2", "remove a node that has been drained"),
            ("dcache cluster remove cache-b2 --drain", "drain it first; asks you to type its name"),
            ("dcache cluster remove cache-b2 --drain --yes --confirm cache-b2", "confirm from a script"),
        ],
    ),
    (
        "cluster forget",
        &[
            ("dcache cluster forget cache-b2", "forget a failed node and rebuild its replicas elsewhere"),
            ("dcache cluster forget cache-b2 --force=last-replica", "also accept the loss of keys that only it held"),
        ],
    ),
    (
        "cluster replicas",
        &[
            ("dcache cluster replicas 2 --dry-run", "show the moves and the resulting memory usage"),
            ("dcache cluster replicas 2", "keep each partition on three nodes"),
        ],
    ),
    (
        "cluster zone",
        &[
            ("dcache cluster zone cache-b2 eu-west-1c --dry-run", "show the moves"),
            ("dcache cluster zone cache-b2 eu-west-1c", "change the zone without a restart"),
        ],
    ),
    (
        "cluster recover",
        &[
            ("dcache cluster recover --dry-run --endpoint 10.0.1.11:7401", "show the surviving and unreachable nodes"),
            (
                "dcache cluster recover --endpoint 10.0.1.11:7401",
                "recover from this node; asks you to type the cluster name",
            ),
        ],
    ),
    (
        "cluster maintenance",
        &[
            ("dcache cluster maintenance on cache-b2 --for 1h", "prepare to reboot the node's machine"),
            ("dcache cluster maintenance off cache-b2", "return the node to service"),
        ],
    ),
    (
        "cluster failover",
        &[
            ("dcache cluster failover n2", "switch its partitions over to their replicas"),
            ("dcache cluster failover n2 --dry-run", "show what would be switched over"),
        ],
    ),
    (
        "cluster upgrade plan",
        &[
            ("dcache cluster upgrade plan --to 0.4.0", "show the upgrade order and any warnings"),
            (
                "dcache cluster upgrade plan --to 0.4.0 --exit-code -q",
                "exit with code 10 if a node runs a different version",
            ),
        ],
    ),
    (
        "cluster upgrade start",
        &[
            ("dcache cluster upgrade start --to 0.4.0", "confirm the plan, then restart each node when prompted"),
            ("dcache cluster upgrade start --to 0.4.0 --dry-run", "show only the plan"),
            ("dcache cluster upgrade start --to 0.4.0 --yes --no-wait", "print the operation id without waiting"),
        ],
    ),
    (
        "cluster upgrade status",
        &[
            ("dcache cluster upgrade status", "show each node's version and the next action"),
            ("dcache cluster upgrade status -o json", "in automation, restart the node when `doing` is \"restarts\""),
        ],
    ),
    (
        "cluster upgrade watch",
        &[
            ("dcache cluster upgrade watch", "watch until it finishes; Ctrl-C leaves it running"),
            ("dcache cluster upgrade watch --wait-timeout 1h", "exit with code 5 if it takes more than an hour"),
        ],
    ),
    (
        "cluster upgrade pause",
        &[
            ("dcache cluster upgrade pause", "upgrade no more nodes, and allow rollbacks"),
            ("dcache cluster upgrade pause 0b57", "pause an upgrade by id"),
        ],
    ),
    (
        "cluster upgrade resume",
        &[
            ("dcache cluster upgrade resume", "resume, including any nodes that were rolled back"),
            ("dcache cluster upgrade resume 0b57", "resume an upgrade by id"),
        ],
    ),
    (
        "cluster upgrade cancel",
        &[
            ("dcache cluster upgrade cancel", "cancel; every node keeps its current version"),
            ("dcache cluster upgrade cancel --no-wait", "do not wait for the cancellation to finish"),
        ],
    ),
    (
        "cluster restart",
        &[
            ("dcache cluster restart", "restart all nodes, one at a time"),
            ("dcache cluster restart n2 --yes", "restart one node without confirmation"),
        ],
    ),
    (
        "cluster secure",
        &[
            ("dcache cluster secure", "asks for confirmation; Ctrl-C leaves it running"),
            ("dcache cluster secure --dry-run", "show the affected nodes and any warnings"),
            ("dcache op cancel", "return to unencrypted connections, if still in progress"),
        ],
    ),
    (
        "cluster token create",
        &[
            ("dcache cluster token create > join.token", "valid for one node and one day"),
            ("dcache cluster token create --for 1h --uses 3 > join.token", "valid for three nodes and one hour"),
        ],
    ),
    (
        "cluster token list",
        &[
            ("dcache cluster token list", "show expiry times and remaining uses"),
            ("dcache cluster token list -o json", "print as JSON"),
        ],
    ),
    (
        "cluster list",
        &[
            ("dcache cluster list", "show each local cluster's state and process ids"),
            ("dcache cluster list -o wide", "include the data directories"),
        ],
    ),
    (
        "cluster start",
        &[
            ("dcache cluster start", "start the stopped nodes of the selected local cluster"),
            ("dcache cluster start demo", "start a local cluster by name"),
            ("dcache cluster start n2", "start one node of the selected local cluster"),
        ],
    ),
    (
        "cluster stop",
        &[
            ("dcache cluster stop", "stop the selected local cluster; persisted keys are kept"),
            ("dcache cluster stop demo", "stop a local cluster by name"),
            ("dcache cluster stop n2 --kill", "crash one node to see a failover"),
            ("dcache cluster stop demo --node n2", "stop one node of another cluster gracefully"),
        ],
    ),
    (
        "cluster destroy",
        &[
            ("dcache cluster destroy local", "confirm, then stop the nodes and delete their data"),
            ("dcache cluster destroy local --yes", "skip the confirmation"),
        ],
    ),
    (
        "rebalance",
        &[
            ("dcache rebalance --plan", "show what would move"),
            ("dcache rebalance --plan --out plan.yaml", "save the plan to review and apply later"),
            ("dcache rebalance --plan --exit-code -q", "exit with code 10 if any partition would move"),
            ("dcache rebalance", "plan, confirm, apply and watch"),
        ],
    ),
    (
        "rebalance apply",
        &[
            ("dcache rebalance apply plan.yaml --rate 40MiB/s", "apply a saved plan, unless the cluster has changed"),
            ("dcache rebalance apply --by memory --pin 713 --yes", "apply a new plan without confirmation"),
            ("dcache rebalance apply --yes --no-wait", "print the operation id without waiting"),
        ],
    ),
    (
        "rebalance watch",
        &[
            ("dcache rebalance watch", "watch the current rebalance"),
            ("dcache rebalance watch --wait-timeout 10m", "exit with code 5 if it takes more than ten minutes"),
        ],
    ),
    (
        "rebalance pause",
        &[
            ("dcache rebalance pause", "pause the current rebalance"),
            ("dcache rebalance pause 0b57", "pause a rebalance by id"),
        ],
    ),
    (
        "rebalance resume",
        &[
            ("dcache rebalance resume", "resume the current rebalance"),
            ("dcache rebalance resume 0b57", "resume a rebalance by id"),
        ],
    ),
    (
        "rebalance cancel",
        &[
            ("dcache rebalance cancel", "cancel; completed moves are kept"),
            ("dcache rebalance cancel --no-wait", "do not wait for the cancellation to finish"),
        ],
    ),
    (
        "rebalance throttle",
        &[
            ("dcache rebalance throttle --rate 10MiB/s", "lower the transfer rate"),
            (
                "dcache rebalance throttle --rate unlimited --max-concurrent-moves 16 --guard-p99 off",
                "run as fast as possible",
            ),
        ],
    ),
    (
        "rebalance list",
        &[
            ("dcache rebalance list", "list current and past rebalances"),
            ("dcache rebalance ls -o json", "print as JSON"),
        ],
    ),
    (
        "op list",
        &[("dcache op list", "list operations, newest first"), ("dcache op list -o name", "print only the ids")],
    ),
    (
        "op show",
        &[
            ("dcache op show 0b57", "show an operation's state and history"),
            ("dcache op show --moves", "list the moves of the current operation"),
        ],
    ),
    (
        "op watch",
        &[
            ("dcache op watch 0b57", "watch until it finishes; Ctrl-C leaves it running"),
            ("dcache op watch --progress json", "write a JSON line to stderr for each change"),
        ],
    ),
    (
        "op pause",
        &[("dcache op pause 0b57", "stop starting new moves"), ("dcache op pause", "pause the current operation")],
    ),
    (
        "op resume",
        &[("dcache op resume 0b57", "resume an operation by id"), ("dcache op resume", "resume the current operation")],
    ),
    (
        "op cancel",
        &[
            ("dcache op cancel 0b57", "cancel; completed moves are kept"),
            ("dcache op cancel 0b57 --no-wait", "do not wait for the cancellation to finish"),
        ],
    ),
    (
        "op throttle",
        &[
            ("dcache op throttle 0b57 --rate 10MiB/s", "lower the transfer rate"),
            ("dcache op throttle --guard-p99 500ms", "allow a larger increase in client latency"),
        ],
    ),
    (
        "snapshot create",
        &[
            ("dcache snapshot create --to s3://backups/dcache", "have the nodes upload a snapshot, and wait for it"),
            ("dcache snapshot create --download /backup/dcache --keep 7", "stream a snapshot to this machine"),
            (
                "dcache snapshot create --to /backup/dcache --rate 20MiB/s --no-wait",
                "limit the rate, and print the operation id without waiting",
            ),
        ],
    ),
    (
        "snapshot list",
        &[
            ("dcache snapshot list", "list the cluster's snapshots, newest first"),
            ("dcache snapshot list /backup/dcache -o wide", "list a directory, with how long each one took"),
        ],
    ),
    (
        "snapshot verify",
        &[
            (
                "dcache snapshot verify /backup/dcache/2026-12-24T215500Z",
                "exit with code 8 if a file is damaged or missing",
            ),
            (
                "dcache snapshot verify 2026-12-24T215500Z --deep --persist-key file:disk.key",
                "decode every key of an encrypted snapshot",
            ),
        ],
    ),
    (
        "snapshot restore",
        &[
            ("dcache snapshot restore /backup/dcache/2026-12-24T215500Z --dry-run", "show the snapshot's contents"),
            (
                "dcache snapshot restore /backup/dcache/2026-12-24T215500Z",
                "restore everything, overwriting existing keys",
            ),
            (
                "dcache snapshot restore 2026-12-24T215500Z --namespace carts --on-conflict keep",
                "restore only the missing keys of one namespace",
            ),
        ],
    ),
    (
        "snapshot schedule",
        &[
            (
                "dcache snapshot schedule --every 6h --keep 28 --to /backup/dcache",
                "take four snapshots a day and keep them for a week",
            ),
            ("dcache snapshot schedule", "show the interval, destination and retention"),
            ("dcache snapshot schedule --off", "disable automatic snapshots"),
        ],
    ),
    (
        "namespace list",
        &[
            ("dcache namespace list", "list namespaces and their statistics"),
            ("dcache namespace list -o name", "print only the names"),
        ],
    ),
    (
        "namespace show",
        &[
            ("dcache namespace show sessions", "show the policy and statistics"),
            ("dcache namespace show default -o yaml", "print as YAML"),
        ],
    ),
    (
        "namespace set",
        &[
            (
                "dcache namespace set sessions --prefix session: --memory-max 256MiB --default-ttl 30m --ttl-jitter 10%",
                "set a policy for keys with the prefix session:",
            ),
            (
                "dcache namespace set pages --prefix page: --stale-while-revalidate 5m",
                "serve stale values while one client refreshes them",
            ),
            ("dcache namespace set carts --persist 15m", "write keys to disk for a warm restart"),
            ("dcache namespace set -f sessions.yaml", "read the definition from a file"),
        ],
    ),
    (
        "namespace edit",
        &[
            ("dcache namespace edit sessions", "open the editor named by EDITOR"),
            ("EDITOR=nano dcache namespace edit default", "use a different editor"),
        ],
    ),
    (
        "namespace delete",
        &[
            ("dcache namespace delete sessions", "asks for confirmation; keys are not deleted"),
            ("dcache namespace delete sessions --yes", "skip the confirmation"),
        ],
    ),
    (
        "pin list",
        &[
            ("dcache pin list", "a new cluster has rules for BullMQ and bee-queue"),
            ("dcache pin list -o yaml > pins.yaml", "save the rules as a file for dcache apply"),
        ],
    ),
    (
        "pin add",
        &[
            ("dcache pin add 'jobs:*:'", "keep jobs:mail:1 with jobs:mail:wait, and jobs:video:1 with jobs:video:wait"),
            ("dcache pin add 'jobs:*:' --dry-run", "check that no existing key would change its slot"),
        ],
    ),
    (
        "pin delete",
        &[
            ("dcache pin delete 'bull:*:'", "spread the keys of each BullMQ queue over all nodes"),
            ("dcache pin delete 'bull:*:' --dry-run", "check that no existing key would change its slot"),
        ],
    ),
    (
        "source check",
        &[
            ("dcache source check -f shop.yaml", "print the SQL and the dcache commands that are missing"),
            ("dcache source check -f shop.yaml -o json", "list the problems for a script"),
        ],
    ),
    (
        "source run",
        &[
            ("dcache source run -f shop.yaml", "follow the database; for the file, see dcache help postgres"),
            ("dcache source run -f shop.yaml -c eu", "follow it for the cluster of another region"),
        ],
    ),
    (
        "source list",
        &[
            ("dcache source list", "show the state and lag of each source"),
            ("dcache source list -o wide", "also show the slots and the followers"),
        ],
    ),
    (
        "source delete",
        &[
            ("dcache source delete -f shop.yaml", "delete the source and drop its replication slot"),
            ("dcache source delete shop", "delete only the source, and print the SQL for its slot"),
        ],
    ),
    (
        "apply",
        &[
            ("dcache apply -f cache.yaml", "apply a file; for the format, see dcache help namespaces"),
            ("dcache apply -f cache/ --dry-run --exit-code", "show the diff; exit with code 10 if there is one"),
            ("dcache apply -f cache/ --prune --yes", "also delete objects that were removed from the files"),
        ],
    ),
    (
        "user list",
        &[
            ("dcache user list", "list users and their permissions"),
            ("dcache user list -o name", "print only the names"),
        ],
    ),
    (
        "user show",
        &[("dcache user show orders", "show a user's rules"), ("dcache user show orders -o json", "print as JSON")],
    ),
    (
        "user set",
        &[
            ("dcache user set orders on '~orders:*' +@all -@dangerous", "allow keys with the prefix orders:"),
            ("dcache user set carts on namespace=carts allkeys +@all", "allow full access to one namespace"),
            ("dcache user set orders +invalidate", "also allow one more command"),
            ("dcache user set --dry-run default off", "show what would change"),
        ],
    ),
    (
        "user delete",
        &[
            ("dcache user delete orders", "confirm, then delete the user and close its connections"),
            ("dcache user delete orders --yes", "skip the confirmation"),
        ],
    ),
    (
        "user passwd",
        &[
            ("dcache user passwd default", "require clients to log in"),
            ("dcache user passwd orders --generate orders.password", "write a random password to a new file"),
            ("dcache user passwd orders --add < new.password", "add a password and keep the existing ones"),
        ],
    ),
    (
        "user can",
        &[
            ("dcache user can orders GET orders:1", "print yes (exit code 0) or the reason for denial (6)"),
            ("dcache user can orders FLUSHALL -o json", "print as JSON"),
        ],
    ),
    (
        "user log",
        &[
            ("dcache user log", "show recent denials from all nodes"),
            ("dcache user log --of orders -o json", "show one user's denials as JSON"),
        ],
    ),
    (
        "user import",
        &[
            ("dcache user import users.acl", "import a Redis ACL file"),
            ("dcache user import redis.conf --dry-run", "show which users the file defines"),
        ],
    ),
    (
        "user export",
        &[
            ("dcache user export users.acl", "export for a Redis server or as a backup"),
            ("dcache user export > users.acl", "write to stdout instead"),
        ],
    ),
    (
        "login",
        &[
            ("dcache login", "prompt for credentials; valid for 12 hours"),
            ("dcache login --user ana --for 7d < ana.password", "log in for a week without prompting"),
        ],
    ),
    (
        "logout",
        &[
            ("dcache logout", "log out of the current cluster"),
            ("dcache -c shop logout", "log out of another context's cluster"),
        ],
    ),
    ("whoami", &[("dcache whoami", "check the login"), ("dcache -c shop whoami -o name", "print only the user name")]),
    (
        "token create",
        &[
            ("dcache token create deploy --out deploy.token", "write the token to a new file for --token-file"),
            (
                "dcache token create metrics --owner prometheus --for 365d",
                "create a token for another user (admins only)",
            ),
        ],
    ),
    (
        "token list",
        &[
            ("dcache token list", "show each token's owner and expiry time"),
            ("dcache token list -o json", "print as JSON"),
        ],
    ),
    (
        "token delete",
        &[
            ("dcache token delete 1f00aa3c", "revoke a token by id"),
            ("dcache token list -o name | xargs -n 1 dcache token delete", "revoke every token that you can list"),
        ],
    ),
    (
        "cert list",
        &[
            ("dcache cert list", "show when each node's certificate expires"),
            ("dcache cert list -o wide", "include hostnames, addresses and the CA"),
        ],
    ),
    (
        "cert rotate",
        &[
            ("dcache cert rotate", "issue new certificates to all nodes"),
            ("dcache cert rotate --root", "replace the CA after a node's files are compromised"),
        ],
    ),
    (
        "keys hot",
        &[
            ("dcache keys hot", "show the most requested keys and their top clients"),
            ("dcache keys hot --namespace carts --limit 100 -o json", "show one namespace as JSON"),
        ],
    ),
    (
        "keys groups",
        &[
            ("dcache keys groups", "group keys by pattern, such as user:*:profile"),
            ("dcache keys groups --namespace carts", "show only one namespace"),
        ],
    ),
    (
        "keys big",
        &[
            ("dcache keys big", "show the largest keys across all nodes"),
            ("dcache keys big --limit 5 -o json", "show the five largest as JSON"),
        ],
    ),
    (
        "keys sample",
        &[
            ("dcache keys sample", "show sizes, TTLs and types by namespace"),
            ("dcache keys sample -o wide", "include the p99 TTL"),
        ],
    ),
    (
        "stats",
        &[
            ("dcache stats", "show statistics for the whole cluster"),
            ("dcache stats memory --node n2 --watch 5s", "show one node's memory every five seconds"),
            ("dcache stats misses", "break down misses into new, expired, evicted and deleted keys"),
            ("dcache stats errors", "show error replies by command and client"),
        ],
    ),
    (
        "slowlog",
        &[
            ("dcache slowlog", "show slow requests from all nodes, newest first"),
            (
                "dcache slowlog waited --since 10m",
                "show requests that waited in a queue, for another node or for replicas",
            ),
            ("dcache slowlog --since 10m --node n2", "show only one node's clients"),
            ("dcache slowlog reply", "show requests with large replies"),
        ],
    ),
    (
        "trace",
        &[
            ("dcache trace --client web-7 --for 10s", "trace one client for ten seconds"),
            ("dcache trace --group 'cart:*' --slower 5ms", "trace slow requests for a key pattern until interrupted"),
            ("dcache trace --key cfg:flags -o ndjson", "trace one key as JSON lines"),
        ],
    ),
    (
        "events",
        &[
            ("dcache events --since 1h", "show events from the last hour"),
            ("dcache events --follow --level warning", "follow warnings and critical events"),
            ("dcache events --node n2 -o json", "show one node's events as JSON"),
        ],
    ),
    (
        "metrics list",
        &[
            ("dcache metrics list", "list every metric with its description"),
            ("dcache metrics list -o json", "print as JSON"),
        ],
    ),
    (
        "metrics scrape",
        &[
            ("dcache metrics scrape", "print the scrape configuration for all nodes"),
            ("dcache metrics scrape --job-only >> prometheus.yml", "append to a file that ends with scrape_configs"),
        ],
    ),
    (
        "metrics alerts",
        &[
            ("dcache metrics alerts > dcache-alerts.yml", "write a file for rule_files in prometheus.yml"),
            ("dcache metrics alerts | promtool check rules", "validate the rules"),
        ],
    ),
    (
        "metrics grafana",
        &[
            ("dcache metrics grafana > dcache-dashboard.json", "write a file to import into Grafana"),
            ("dcache metrics grafana | jq .panels[].title", "list the dashboard's panels"),
        ],
    ),
    (
        "doctor",
        &[
            ("dcache doctor", "show problems, their impact and how to fix them"),
            ("dcache doctor copy mem-01", "report only these checks"),
            ("dcache doctor --nagios", "run as a Nagios plugin"),
            ("dcache doctor --list", "list all checks"),
        ],
    ),
    (
        "advise",
        &[
            ("dcache advise", "recommend memory and TTL changes, with the commands to apply them"),
            ("dcache advise -o json", "print as JSON, including the miss ratio at each size"),
        ],
    ),
    (
        "bundle create",
        &[
            ("dcache bundle create", "write the bundle to the current directory"),
            ("dcache bundle create --out /tmp/prod.tar.gz", "choose the path; the file must not exist"),
        ],
    ),
    (
        "top",
        &[
            ("dcache top", "open the dashboard; press ? for help, q to quit"),
            ("dcache top --screen slots --refresh 500ms", "open the slots screen and refresh twice a second"),
            ("dcache top --once -o json", "print the current state as JSON"),
        ],
    ),
    (
        "bench",
        &[
            ("dcache bench", "run 50 clients at full speed for ten seconds"),
            ("dcache bench --rate 20000 --zipf 0.99", "send 20,000 requests per second, mostly for a few keys"),
            ("dcache bench --rate 20000 --save before.json", "save the results"),
            ("dcache bench --rate 20000 --compare before.json", "compare with the saved results"),
        ],
    ),
    (
        "config get",
        &[
            ("dcache config get", "show all settings and their defaults"),
            ("dcache config get 'slowlog*' -o wide", "show matching settings with descriptions"),
            ("dcache config get timeout", "print only the value, for scripts"),
        ],
    ),
    (
        "config set",
        &[
            ("dcache config set timeout=5m slowlog-log-slower-than=5ms", "apply to all nodes immediately"),
            ("dcache config set rebuild-after=30m --dry-run", "show what would change"),
        ],
    ),
    (
        "config unset",
        &[
            ("dcache config unset timeout", "stop disconnecting idle clients"),
            ("dcache config unset timeout slowlog-max-len --dry-run", "show what would change"),
        ],
    ),
    (
        "config diff",
        &[
            ("dcache config diff", "show the settings that differ from their defaults"),
            ("dcache config diff --exit-code", "exit with code 10 if any setting differs"),
        ],
    ),
    (
        "config edit",
        &[
            ("dcache config edit", "open the editor named by EDITOR"),
            ("EDITOR=nano dcache config edit", "use a different editor"),
        ],
    ),
    (
        "config history",
        &[
            ("dcache config history", "show who changed what, newest first"),
            ("dcache config history -o json", "print as JSON"),
        ],
    ),
    (
        "config rollback",
        &[
            ("dcache config rollback", "undo the last change, even if that was a rollback"),
            ("dcache config rollback 12 --dry-run", "preview a rollback to revision 12"),
        ],
    ),
    ("context list", &[("dcache context list", "list all contexts"), ("dcache ctx ls -o json", "print as JSON")]),
    (
        "context show",
        &[
            ("dcache context show", "show the context in use and how it was selected"),
            ("dcache context show prod-eu", "show a context by name"),
        ],
    ),
    (
        "context add",
        &[
            (
                "dcache context add prod-eu cache-a1:7401 cache-b1:7401 --protected",
                "require confirmation for dangerous commands",
            ),
            ("dcache context add dev 127.0.0.1:7401 --use", "add a context and select it"),
        ],
    ),
    (
        "context use",
        &[
            ("dcache context use prod-eu", "select a context for all later commands"),
            ("dcache -c dev stats", "use a context for one command"),
        ],
    ),
    (
        "context rename",
        &[
            ("dcache context rename dev test", "rename a context"),
            ("dcache ctx rename prod-eu prod", "use the short alias"),
        ],
    ),
    (
        "context remove",
        &[
            ("dcache context remove dev", "remove the context; the cluster keeps running"),
            ("dcache ctx rm dev", "use the short alias"),
        ],
    ),
    (
        "context test",
        &[
            ("dcache context test", "check that each endpoint responds"),
            ("dcache context test prod-eu", "test a context by name"),
        ],
    ),
    (
        "completions",
        &[
            ("source <(dcache completions bash --dynamic)", "enable completions in the current shell"),
            ("dcache completions zsh > _dcache", "write a file for zsh's fpath"),
        ],
    ),
    (
        "man",
        &[
            ("dcache man cluster init", "show one page, or its roff source if redirected"),
            ("dcache man --out man", "write all pages to a directory"),
        ],
    ),
    (
        "version",
        &[("dcache version", "show the client and server versions"), ("dcache version -o json", "print as JSON")],
    ),
    (
        "help",
        &[
            ("dcache help cluster init", "same as dcache cluster init --help"),
            ("dcache help exit-codes", "explain the exit codes"),
            ("dcache help commands client list", "describe a Redis command and how it differs in dcache"),
        ],
    ),
];
