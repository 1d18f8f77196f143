//! Usage examples for each command's `--help` and man page. A test checks that every example parses.

/// A command line and its description.
pub type Example = (&'static str, &'static str);

/// The examples for each command, keyed by the command line after `dcache`.
pub const EXAMPLES: &[(&str, &[Example])] = &[
    (
        "get",
        &[
            ("dcache get greeting", "the value, and a line end on a terminal"),
            ("dcache get img:1 > logo.png", "binary values go to files and pipes unchanged"),
            ("dcache get nosuch --default none", "a default instead of exit code 3"),
            ("dcache get greeting -o json", "with time to live and node"),
        ],
    ),
    (
        "mget",
        &[
            ("dcache mget a b c -o json", "values with their keys"),
            ("dcache mget a b --null | xargs -0 -n 1 echo", "values alone, each ended by NUL"),
        ],
    ),
    (
        "set",
        &[
            ("dcache set greeting hello --ttl 10m", "a value for ten minutes"),
            ("dcache set img:1 - < logo.png", "the bytes of stdin"),
            ("dcache set lock:job 1 --if-absent --ttl 30s", "exit code 7 when somebody else has it"),
            ("dcache set page:7 '<html>' --tag product:42 --tag user:7", "gone when one of them is invalidated"),
        ],
    ),
    (
        "del",
        &[
            ("dcache del greeting img:1", "these keys"),
            ("dcache del --pattern 'tmp:*' --dry-run", "count what would go"),
            ("dcache del --pattern 'tmp:*' --limit 500 --yes", "at most 500 of them, without a question"),
        ],
    ),
    (
        "invalidate",
        &[
            ("dcache invalidate --tag product:42", "whatever was cached with this tag"),
            ("dcache invalidate --prefix page:", "all keys that begin so, however many"),
            ("dcache invalidate page:7 page:8", "these keys"),
        ],
    ),
    (
        "exists",
        &[
            ("dcache exists greeting && echo there", "exit code 0 or 3"),
            ("dcache exists a b c -o json", "each of them"),
        ],
    ),
    (
        "ttl",
        &[
            ("dcache ttl greeting", "as 9m41s, or none"),
            ("dcache ttl greeting --set 1h", "live an hour from now"),
            ("dcache ttl greeting --persist", "stay without end"),
        ],
    ),
    (
        "incr",
        &[
            ("dcache incr visits", "one more; prints the new number"),
            ("dcache incr stock --by -3", "three fewer"),
            ("dcache incr rate:10.0.0.1 --ttl 1m", "a count that starts anew each minute"),
        ],
    ),
    (
        "scan",
        &[
            ("dcache scan 'user:*' --limit 10", "some keys, and the cursor to go on from"),
            ("dcache scan --with size,ttl,node", "keys with their size, time to live and node"),
            ("dcache scan 'tmp:*' --null | xargs -0 -n 500 dcache del", "keys to another command, safely"),
        ],
    ),
    (
        "import",
        &[
            ("dcache import /var/lib/redis/dump.rdb --dry-run", "what is in it, and what would stay behind"),
            ("dcache import dump.rdb", "its keys, with their times to live; goes on where it was interrupted"),
            ("dcache import dump.rdb --database 3=0 --match 'user:*'", "some keys of database 3, into database 0"),
            ("dcache import users.csv", "a table with the columns key and value, or JSON lines"),
        ],
    ),
    (
        "export",
        &[
            ("dcache export --rdb dump.rdb", "all keys, for Redis 7 and later, and Valkey"),
            ("dcache export --ndjson - | jq -r .key", "one JSON object a line, for programs"),
            (
                "dcache export --rdb carts.rdb --namespace carts --version 9",
                "those of a namespace, for Redis 5 and 6 too",
            ),
        ],
    ),
    (
        "node start",
        &[
            ("dcache node start", "one node on this machine, nothing configured"),
            ("dcache node start -f node.yaml --check", "is the file right?"),
            ("dcache node start --name cache-a1 --memory 2GiB --data-dir data/cache-a1", "with flags"),
            ("dcache node start --join 10.0.1.12:7402 --listen 10.0.1.11:7400 --insecure", "into a cluster"),
        ],
    ),
    (
        "node check-config",
        &[
            ("dcache node check-config", "of /etc/dcache/node.yaml"),
            ("dcache node check-config -f node.yaml", "another one"),
        ],
    ),
    (
        "node reload",
        &[
            ("dcache node reload", "after certificates were renewed on all machines"),
            ("dcache node reload n2", "of one node"),
        ],
    ),
    (
        "node list",
        &[
            ("dcache node list -o wide", "with ids and all doors"),
            ("dcache node list --columns NAME,GATEWAY", "two columns"),
        ],
    ),
    (
        "node show",
        &[("dcache node show n1", "everything about one node"), ("dcache node show n1 -o json", "for programs")],
    ),
    (
        "node logs",
        &[
            ("dcache node logs", "the newest lines of all nodes, without a login on their machines"),
            ("dcache node logs n2 --follow", "one node's, as they are written"),
            ("dcache node logs --level warn --since 1h", "what went wrong in the last hour"),
        ],
    ),
    (
        "node log-level",
        &[
            ("dcache node log-level", "what each log takes now"),
            ("dcache node log-level debug --node n2", "more of one node, for ten minutes"),
            ("dcache node log-level default", "back to what it was, at once"),
        ],
    ),
    (
        "cluster init",
        &[
            ("dcache cluster init --local 3", "three nodes in this terminal, gone with Ctrl-C"),
            ("dcache cluster init --local 3 --detach", "in the background; undo: dcache cluster destroy local"),
            ("dcache cluster init -f cluster.yaml", "form a cluster of nodes that run already"),
            ("dcache cluster init -f cluster.yaml --dry-run", "the plan alone"),
        ],
    ),
    (
        "cluster status",
        &[
            ("dcache cluster status", "health, nodes, findings"),
            ("dcache cluster status --check -q && echo healthy", "exit code 8 when it is not"),
            ("dcache cluster status -o wide", "with slots and doors"),
            ("dcache cluster status --watch 5s", "again every five seconds"),
        ],
    ),
    (
        "cluster add",
        &[
            ("dcache cluster add cache-d1 --dry-run", "what would move to it"),
            ("dcache cluster add cache-d1 cache-d2", "both get their share"),
            ("dcache cluster add --yes", "all nodes that joined, without a question"),
        ],
    ),
    (
        "cluster drain",
        &[
            ("dcache cluster drain cache-b2 --dry-run", "what would move, and how full the others would be"),
            ("dcache cluster drain cache-b2 --rate 20MiB/s", "slowly"),
            ("dcache cluster drain cache-b2 --yes --no-wait", "the operation's id, at once"),
        ],
    ),
    (
        "cluster undrain",
        &[
            ("dcache cluster undrain cache-b2", "it may hold its share again; nothing moves by that"),
            ("dcache cluster undrain cache-b2 --dry-run", "what would change"),
        ],
    ),
    (
        "cluster remove",
        &[
            ("dcache cluster remove cache-b2", "after it was drained"),
            ("dcache cluster remove cache-b2 --drain", "moves what it holds first; asks for its name"),
            ("dcache cluster remove cache-b2 --drain --yes --confirm cache-b2", "in a script"),
        ],
    ),
    (
        "cluster forget",
        &[
            ("dcache cluster forget cache-b2", "it will not come back: its copies are built on other nodes"),
            ("dcache cluster forget cache-b2 --force=last-replica", "also the keys that only it had"),
        ],
    ),
    (
        "cluster recover",
        &[
            ("dcache cluster recover --dry-run --endpoint 10.0.1.11:7401", "who is left, who does not answer"),
            ("dcache cluster recover --endpoint 10.0.1.11:7401", "this node goes on; asks for the cluster's name"),
        ],
    ),
    (
        "cluster maintenance",
        &[
            ("dcache cluster maintenance on cache-b2 --for 1h", "before its machine is restarted"),
            ("dcache cluster maintenance off cache-b2", "it is back"),
        ],
    ),
    (
        "cluster failover",
        &[
            ("dcache cluster failover n2", "its partitions are served by other copies from now on"),
            ("dcache cluster failover n2 --dry-run", "what would move"),
        ],
    ),
    (
        "cluster upgrade plan",
        &[
            ("dcache cluster upgrade plan --to 0.2.0", "in which order, and what to heed"),
            ("dcache cluster upgrade plan --to 0.2.0 --exit-code -q", "exit code 10 when a node runs another version"),
        ],
    ),
    (
        "cluster upgrade start",
        &[
            (
                "dcache cluster upgrade start --to 0.2.0",
                "shows the plan, asks, and tells which node to start again when",
            ),
            ("dcache cluster upgrade start --to 0.2.0 --dry-run", "the plan alone"),
            ("dcache cluster upgrade start --to 0.2.0 --yes --no-wait", "the operation's id, at once"),
        ],
    ),
    (
        "cluster upgrade status",
        &[
            ("dcache cluster upgrade status", "who runs what, and what is to be done now"),
            ("dcache cluster upgrade status -o json", "for what starts nodes: wait for doing to be restarts"),
        ],
    ),
    (
        "cluster upgrade watch",
        &[
            ("dcache cluster upgrade watch", "until it is over; Ctrl-C leaves it running"),
            ("dcache cluster upgrade watch --wait-timeout 1h", "exit code 5 when it takes longer"),
        ],
    ),
    (
        "cluster upgrade pause",
        &[
            ("dcache cluster upgrade pause", "no further turn; a node may go back to the build before"),
            ("dcache cluster upgrade pause 0b57", "this one"),
        ],
    ),
    (
        "cluster upgrade resume",
        &[
            ("dcache cluster upgrade resume", "who went back has a turn again"),
            ("dcache cluster upgrade resume 0b57", "this one"),
        ],
    ),
    (
        "cluster upgrade cancel",
        &[
            ("dcache cluster upgrade cancel", "every node goes on with the build it has"),
            ("dcache cluster upgrade cancel --no-wait", "do not wait until it is over"),
        ],
    ),
    (
        "cluster restart",
        &[
            ("dcache cluster restart", "all nodes, one after the other"),
            ("dcache cluster restart n2 --yes", "one, without a question"),
        ],
    ),
    (
        "cluster secure",
        &[
            ("dcache cluster secure", "asks first; Ctrl-C leaves it running"),
            ("dcache cluster secure --dry-run", "which nodes, and what to heed"),
            ("dcache op cancel", "plain links again, as long as it is under way"),
        ],
    ),
    (
        "cluster token create",
        &[
            ("dcache cluster token create > join.token", "for one node, within a day"),
            ("dcache cluster token create --for 1h --uses 3 > join.token", "for three, within an hour"),
        ],
    ),
    (
        "cluster destroy",
        &[
            ("dcache cluster destroy local", "asks, then stops the nodes and drops their data"),
            ("dcache cluster destroy local --yes", "without a question"),
        ],
    ),
    (
        "rebalance",
        &[
            ("dcache rebalance --plan", "what would move, and nothing more"),
            ("dcache rebalance --plan --out plan.yaml", "keep the plan, to look at it and apply it"),
            ("dcache rebalance --plan --exit-code -q", "exit code 10 when there is something to move"),
            ("dcache rebalance", "plan, ask, apply, watch"),
        ],
    ),
    (
        "rebalance apply",
        &[
            ("dcache rebalance apply plan.yaml --rate 40MiB/s", "this plan, if the cluster is as it was"),
            ("dcache rebalance apply --by memory --pin 713 --yes", "a new plan, without a question"),
            ("dcache rebalance apply --yes --no-wait", "the operation's id, at once"),
        ],
    ),
    (
        "rebalance watch",
        &[
            ("dcache rebalance watch", "the one under way"),
            ("dcache rebalance watch --wait-timeout 10m", "exit code 5 when it takes longer"),
        ],
    ),
    (
        "rebalance pause",
        &[("dcache rebalance pause", "the one under way"), ("dcache rebalance pause 0b57", "this one")],
    ),
    (
        "rebalance resume",
        &[("dcache rebalance resume", "the one under way"), ("dcache rebalance resume 0b57", "this one")],
    ),
    (
        "rebalance cancel",
        &[
            ("dcache rebalance cancel", "what has moved stays there"),
            ("dcache rebalance cancel --no-wait", "do not wait until it is over"),
        ],
    ),
    (
        "rebalance throttle",
        &[
            ("dcache rebalance throttle --rate 10MiB/s", "slower"),
            ("dcache rebalance throttle --rate unlimited --moves-at-once 16 --guard-p99 off", "as fast as it can"),
        ],
    ),
    (
        "rebalance list",
        &[("dcache rebalance list", "under way and past"), ("dcache rebalance ls -o json", "for programs")],
    ),
    ("op list", &[("dcache op list", "the newest first"), ("dcache op list -o name", "ids")]),
    (
        "op show",
        &[
            ("dcache op show 0b57", "its state, and what happened to it"),
            ("dcache op show --moves", "all moves of the one under way"),
        ],
    ),
    (
        "op watch",
        &[
            ("dcache op watch 0b57", "until it is over; Ctrl-C leaves it running"),
            ("dcache op watch --progress json", "a line of JSON on stderr with each change"),
        ],
    ),
    ("op pause", &[("dcache op pause 0b57", "no move begins"), ("dcache op pause", "the one under way")]),
    ("op resume", &[("dcache op resume 0b57", "it goes on"), ("dcache op resume", "the one under way")]),
    (
        "op cancel",
        &[
            ("dcache op cancel 0b57", "what has moved stays there"),
            ("dcache op cancel 0b57 --no-wait", "do not wait until it is over"),
        ],
    ),
    (
        "op throttle",
        &[
            ("dcache op throttle 0b57 --rate 10MiB/s", "slower"),
            ("dcache op throttle --guard-p99 500ms", "let clients feel more of it"),
        ],
    ),
    (
        "snapshot create",
        &[
            ("dcache snapshot create --to /backup/dcache", "every node writes there; waits for the end"),
            ("dcache snapshot create --to /backup/dcache --rate 20MiB/s --no-wait", "slower, and prints the operation"),
        ],
    ),
    (
        "snapshot list",
        &[
            ("dcache snapshot list /backup/dcache", "whole ones, the newest first"),
            ("dcache snapshot list /backup/dcache -o wide", "with how long each took"),
        ],
    ),
    (
        "snapshot verify",
        &[
            ("dcache snapshot verify /backup/dcache/2026-12-24T215500Z", "exit code 8 if a file is damaged or missing"),
            (
                "dcache snapshot verify 2026-12-24T215500Z --deep --persist-key file:disk.key",
                "every key of a sealed one",
            ),
        ],
    ),
    (
        "snapshot restore",
        &[
            ("dcache snapshot restore /backup/dcache/2026-12-24T215500Z --dry-run", "what is in it"),
            ("dcache snapshot restore /backup/dcache/2026-12-24T215500Z", "all of it, in place of what is there"),
            (
                "dcache snapshot restore 2026-12-24T215500Z --namespace carts --on-conflict keep",
                "carts that are missing",
            ),
        ],
    ),
    (
        "snapshot schedule",
        &[
            ("dcache snapshot schedule --every 6h --keep 28 --to /backup/dcache", "four a day, for a week"),
            ("dcache snapshot schedule", "when, where to, and how many stay"),
            ("dcache snapshot schedule --off", "make none any more"),
        ],
    ),
    (
        "namespace list",
        &[("dcache namespace list", "all with their figures"), ("dcache namespace list -o name", "names")],
    ),
    (
        "namespace show",
        &[
            ("dcache namespace show sessions", "its policy and figures"),
            ("dcache namespace show default -o yaml", "as YAML"),
        ],
    ),
    (
        "namespace set",
        &[
            (
                "dcache namespace set sessions --prefix session: --memory-max 256MiB --default-ttl 30m --ttl-jitter 10%",
                "keys that begin with session:",
            ),
            ("dcache namespace set pages --prefix page: --grace 5m", "read old values while one client makes new ones"),
            ("dcache namespace set carts --persist 15m", "have its keys on disk, for a warm start"),
            ("dcache namespace set -f sessions.yaml", "from a file"),
        ],
    ),
    (
        "namespace edit",
        &[
            ("dcache namespace edit sessions", "in the editor that EDITOR names"),
            ("EDITOR=nano dcache namespace edit default", "in another one"),
        ],
    ),
    (
        "namespace delete",
        &[
            ("dcache namespace delete sessions", "asks first; no key is deleted"),
            ("dcache namespace delete sessions --yes", "without a question"),
        ],
    ),
    ("user list", &[("dcache user list", "who may do what"), ("dcache user list -o name", "names")]),
    ("user show", &[("dcache user show orders", "its rules"), ("dcache user show orders -o json", "for programs")]),
    (
        "user set",
        &[
            ("dcache user set orders on '~orders:*' +@read +@write", "keys that begin with orders:"),
            ("dcache user set carts on namespace=carts allkeys +@all", "one namespace, whole"),
            ("dcache user set orders -@dangerous", "take commands away"),
            ("dcache user set --dry-run default off", "what would change"),
        ],
    ),
    (
        "user delete",
        &[
            ("dcache user delete orders", "asks first; its connections end"),
            ("dcache user delete orders --yes", "without a question"),
        ],
    ),
    (
        "user passwd",
        &[
            ("dcache user passwd default", "from then on clients have to log in"),
            ("dcache user passwd orders --generate orders.password", "a good one, into a new file"),
            ("dcache user passwd orders --add < new.password", "beside the one it has"),
        ],
    ),
    (
        "user can",
        &[
            ("dcache user can orders GET orders:1", "yes, or why not; exit code 0 or 6"),
            ("dcache user can -o json orders FLUSHALL", "for programs; what follows the name is the command"),
        ],
    ),
    (
        "user log",
        &[
            ("dcache user log", "what was refused lately, on all nodes"),
            ("dcache user log --of orders -o json", "of one user, for programs"),
        ],
    ),
    (
        "user import",
        &[
            ("dcache user import users.acl", "of a Redis server"),
            ("dcache user import redis.conf --dry-run", "which users it has"),
        ],
    ),
    (
        "user export",
        &[
            ("dcache user export users.acl", "for a Redis server, or to keep"),
            ("dcache user export > users.acl", "the same by way of stdout"),
        ],
    ),
    (
        "login",
        &[
            ("dcache login", "asks for user and password; good for 12 hours"),
            ("dcache login --user ana --for 7d < ana.password", "without a question, for a week"),
        ],
    ),
    ("logout", &[("dcache logout", "of the cluster in use"), ("dcache -c shop logout", "of the cluster of a context")]),
    (
        "token create",
        &[
            ("dcache token create deploy --out deploy.token", "into a new file, for --token-file"),
            ("dcache token create metrics --owner prometheus --for 365d", "for another user; an admin may"),
        ],
    ),
    (
        "token list",
        &[("dcache token list", "whose they are, and when they end"), ("dcache token list -o json", "for programs")],
    ),
    (
        "token delete",
        &[
            ("dcache token delete 1f00aa3c", "by its id"),
            ("dcache token list -o name | xargs -n 1 dcache token delete", "all of yours"),
        ],
    ),
    (
        "cert list",
        &[
            ("dcache cert list", "until when each node's certificate is good"),
            ("dcache cert list -o wide", "with names and addresses, and the authority"),
        ],
    ),
    (
        "cert rotate",
        &[
            ("dcache cert rotate", "new ones for all nodes"),
            ("dcache cert rotate --root", "after a node's files came into wrong hands"),
        ],
    ),
    (
        "keys hot",
        &[
            ("dcache keys hot", "which keys are asked for most, and by whom"),
            ("dcache keys hot --namespace carts --limit 100 -o json", "of one namespace, for programs"),
        ],
    ),
    (
        "keys groups",
        &[
            ("dcache keys groups", "requests and memory of keys that are alike, as user:*:profile"),
            ("dcache keys groups --namespace carts", "of one namespace"),
        ],
    ),
    (
        "keys big",
        &[
            ("dcache keys big", "the largest keys of all nodes"),
            ("dcache keys big --limit 5 -o json", "the first five, for programs"),
        ],
    ),
    (
        "keys sample",
        &[
            ("dcache keys sample", "sizes, times to live and types by namespace"),
            ("dcache keys sample -o wide", "with the longest times to live"),
        ],
    ),
    (
        "stats",
        &[
            ("dcache stats", "the whole cluster"),
            ("dcache stats memory --node n2 --watch 5s", "one part of one node, every five seconds"),
            ("dcache stats misses", "why reads find nothing: new keys, expired, evicted or deleted ones"),
            ("dcache stats errors", "which errors clients were answered, and to which commands"),
        ],
    ),
    (
        "slowlog",
        &[
            ("dcache slowlog", "requests of any node's clients that ran long, the newest first"),
            ("dcache slowlog waited --since 10m", "those that waited for their turn, another node or copies"),
            ("dcache slowlog --since 10m --node n2", "of one node's clients"),
            ("dcache slowlog reply", "the largest replies"),
        ],
    ),
    (
        "trace",
        &[
            ("dcache trace --client web-7 --for 10s", "what one client asks for"),
            ("dcache trace --group 'cart:*' --slower 5ms", "slow requests about some keys, until interrupted"),
            ("dcache trace --key cfg:flags -o ndjson", "everything about one key, for programs"),
        ],
    ),
    (
        "events",
        &[
            ("dcache events --since 1h", "what happened in the last hour"),
            ("dcache events --follow --level warning", "what is worth a look, as it happens"),
            ("dcache events --node n2 -o json", "of one node, for programs"),
        ],
    ),
    (
        "metrics list",
        &[("dcache metrics list", "every metric, and what it says"), ("dcache metrics list -o json", "for programs")],
    ),
    (
        "metrics scrape",
        &[
            ("dcache metrics scrape", "what prometheus.yml needs to read all nodes"),
            ("dcache metrics scrape >> prometheus.yml", "written there, if it has no such section yet"),
        ],
    ),
    (
        "metrics alerts",
        &[
            ("dcache metrics alerts > dcache-alerts.yml", "a file for rule_files in prometheus.yml"),
            ("dcache metrics alerts | promtool check rules", "let Prometheus check them"),
        ],
    ),
    (
        "metrics grafana",
        &[
            ("dcache metrics grafana > dcache-dashboard.json", "a file to import in Grafana"),
            ("dcache metrics grafana | jq .panels[].title", "what is on it"),
        ],
    ),
    (
        "doctor",
        &[
            ("dcache doctor", "what is wrong, why that matters, what to do"),
            ("dcache doctor copy mem-01", "only these checks"),
            ("dcache doctor --nagios", "one line and the exit codes of a Nagios plugin"),
            ("dcache doctor --list", "all checks"),
        ],
    ),
    (
        "advise",
        &[
            ("dcache advise", "what other amounts of memory and times to live would bring, and what to type"),
            ("dcache advise -o json", "the same for programs, with each size's miss ratio"),
        ],
    ),
    (
        "bundle create",
        &[
            ("dcache bundle create", "a file in this folder"),
            ("dcache bundle create --out /tmp/prod.tar.gz", "a file of that name, which must not be there"),
        ],
    ),
    (
        "top",
        &[
            ("dcache top", "the dashboard; ? lists its keys, q leaves"),
            ("dcache top --screen slots --refresh 500ms", "begin with the slots, twice a second"),
            ("dcache top --once -o json", "one snapshot for programs"),
        ],
    ),
    (
        "bench",
        &[
            ("dcache bench", "as many requests as 50 clients get through, for ten seconds"),
            ("dcache bench --rate 20000 --zipf 0.99", "20,000 a second, most of them for a few keys"),
            ("dcache bench --rate 20000 --save before.json", "keep the figures"),
            ("dcache bench --rate 20000 --compare before.json", "and see what a change did to them"),
        ],
    ),
    (
        "config get",
        &[
            ("dcache config get", "all, with what each would be otherwise"),
            ("dcache config get 'slowlog*' -o wide", "some, with what they decide"),
            ("dcache config get timeout", "the value alone, for a script"),
        ],
    ),
    (
        "config set",
        &[
            ("dcache config set timeout=5m slowlog-log-slower-than=5ms", "on all nodes, at once"),
            ("dcache config set rebuild-after=30m --dry-run", "what would change"),
        ],
    ),
    (
        "config unset",
        &[
            ("dcache config unset timeout", "idle clients stay again"),
            ("dcache config unset timeout slowlog-max-len --dry-run", "what would change"),
        ],
    ),
    (
        "config diff",
        &[
            ("dcache config diff", "what is not as in a new cluster"),
            ("dcache config diff --exit-code", "10 when there is any, for a script"),
        ],
    ),
    (
        "config edit",
        &[
            ("dcache config edit", "in the editor that EDITOR names"),
            ("EDITOR=nano dcache config edit", "in another one"),
        ],
    ),
    (
        "config history",
        &[
            ("dcache config history", "who changed what, newest first"),
            ("dcache config history -o json", "for programs"),
        ],
    ),
    (
        "config rollback",
        &[
            ("dcache config rollback", "takes the last change back"),
            ("dcache config rollback 12 --dry-run", "what would change to be as at revision 12"),
        ],
    ),
    ("context list", &[("dcache context list", "all of them"), ("dcache ctx ls -o json", "for programs")]),
    (
        "context show",
        &[
            ("dcache context show", "the one in use and where that was said"),
            ("dcache context show prod-eu", "another"),
        ],
    ),
    (
        "context add",
        &[
            ("dcache context add prod-eu cache-a1:7401 cache-b1:7401 --protected", "ask before danger"),
            ("dcache context add dev 127.0.0.1:7401 --use", "and select it"),
        ],
    ),
    ("context use", &[("dcache context use prod-eu", "from now on"), ("dcache -c dev stats", "only this once")]),
    (
        "context rename",
        &[("dcache context rename dev test", "another name"), ("dcache ctx rename prod-eu prod", "the same, shorter")],
    ),
    (
        "context remove",
        &[("dcache context remove dev", "forget it; the cluster goes on"), ("dcache ctx rm dev", "the same, shorter")],
    ),
    (
        "context test",
        &[("dcache context test", "does each endpoint answer?"), ("dcache context test prod-eu", "another's")],
    ),
    (
        "completions",
        &[
            ("source <(dcache completions bash --dynamic)", "for this shell"),
            ("dcache completions zsh > _dcache", "a file for zsh's fpath"),
        ],
    ),
    (
        "man",
        &[
            ("dcache man cluster init", "read one page; into a pipe or file goes its source"),
            ("dcache man --out man", "write all of them"),
        ],
    ),
    ("version", &[("dcache version", "of this program and the node"), ("dcache version -o json", "for programs")]),
    (
        "help",
        &[
            ("dcache help cluster init", "the same as dcache cluster init --help"),
            ("dcache help exit-codes", "what the exit codes mean"),
            ("dcache help commands client list", "a command of clients, and what differs from Redis"),
        ],
    ),
];
