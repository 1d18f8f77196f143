# Increments a counter through Sentinel with redis-rb: writer.rb KEY PORT... Prints each result.
require "redis"

$stdout.sync = true
key, *ports = ARGV
client = Redis.new(url: "redis://mymaster", role: :master, sentinels: ports.map { |port| { host: "127.0.0.1", port: port.to_i } })
loop do
  begin
    puts client.incr(key)
  rescue Redis::BaseError => e
    puts "error #{e.inspect}"
  end
  sleep 0.005
end
