# Increments a counter through Sentinel with redis-rb: writer.rb KEY PORT... Prints each result.
require "redis"

$stdout.sync = true
key, *ports = ARGV
client = Redis.new(url: "redis://mymaster", role: :master, sentinels: ports.map { |port| { host: "127.0.0.1", port: port.to_i } })
loop do
  begin
    puts client.incr(key)
  rescue Redis::BaseError, Errno::ECONNRESET => e
    # redis-rb 4 does not wrap the reset of a connection that was waiting to be accepted when the server died.
    puts "error #{e.inspect}"
  end
  sleep 0.005
end
