# Runs Dalli: each node must see the writes made through the others.
gem "dalli", "~> 3.0"
require "dalli"

def check(holds, what)
  abort "failed: #{what}" unless holds
end

Dalli.logger.level = Logger::WARN
# The default timeout, 1 s, is too short for a busy test machine.
one, two, three = ARGV.map { |server| Dalli::Client.new(server, socket_timeout: 30) }
one.flush
items = (0...500).to_h { |n| ["key #{n}", { n => "x" * n }] }
one.multi { items.each { |key, value| one.set(key, value) } }
check two.get_multi(items.keys + ["none"]) == items, "quiet sets and get_multi"
check one.add("a", 1) && !two.add("a", 2) && three.replace("a", 0) && one.get("a") == 0, "add and replace"
_, cas = one.get_cas("a")
check two.set_cas("a", 2, cas) && !three.set_cas("a", 3, cas), "cas"
check one.touch("a", 100) && two.gat("a", 100) == 2, "touch and gat"
check one.incr("n").nil? && two.incr("n", 1, 0, 5) == 5 && three.decr("n", 2) == 3, "incr and decr"
check one.append("n", "x") && two.prepend("n", "y") && three.get("n") == "y3x", "append and prepend"
check one.delete("a") && two.get("a").nil?, "delete"
check one.stats.values.first.key?("cmd_get"), "stats"
puts "ok Dalli #{Dalli::VERSION}"
